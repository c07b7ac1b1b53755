#!/bin/sh
# For RUSTC_WORKSPACE_WRAPPER: selects the code for other systems. Unlike RUSTFLAGS, it does not rebuild the dependencies.
exec "$@" --cfg portable
