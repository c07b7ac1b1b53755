//! Tests the HTTP endpoints, request size limits, and invalid HTTP/1 and HTTP/2 input.

mod endpoints;
mod invalid_input;
mod limits;
mod metrics;
mod probe;
mod web_pages;
