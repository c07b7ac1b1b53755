//! The structure of `scenes.yaml` and `own_scenes.yaml`. The former describes each field.

use serde::Deserialize;
use serde_json::Value;

use super::Outcome;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/compare/operations");

/// A cluster with its data, and the rows that are measured on it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scene {
    pub name: String,
    pub size: u64,
    pub unit: String,
    #[serde(default = "one")]
    pub members: usize,
    #[serde(default)]
    pub flags: Vec<String>,
    #[serde(default)]
    pub v2: bool,
    /// Whether the scene is from `own_scenes.yaml`.
    #[serde(skip)]
    pub only_decklog: bool,
    #[serde(default)]
    pub setup: Vec<Work>,
    rows: Vec<Row>,
}

#[derive(Deserialize)]
pub struct Row {
    name: String,
    #[serde(default)]
    via: Vec<Interface>,
    #[serde(default)]
    pub linear: bool,
    #[serde(default)]
    pub before: Vec<Work>,
    #[serde(flatten)]
    pub work: Work,
    /// serde cannot deny unknown fields beside a flattened one, so `read` checks that there are none.
    #[serde(flatten)]
    unknown: serde_json::Map<String, Value>,
}

/// Steps that are repeated by concurrent clients.
#[derive(Deserialize)]
pub struct Work {
    pub times: Option<Value>,
    #[serde(default = "one")]
    pub clients: usize,
    #[serde(rename = "do")]
    pub steps: Vec<Value>,
}

/// How a client reaches the cluster.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub enum Interface {
    Grpc,
    Tls,
    Json,
    Websocket,
    Follower,
    GrpcProxy,
    Gateway,
}

fn one() -> usize {
    1
}

pub fn load() -> Result<Vec<Scene>, String> {
    let mut all = Vec::new();
    for (file, only_decklog) in [("scenes.yaml", false), ("own_scenes.yaml", true)] {
        let scenes = read(file).map_err(|error| format!("{file}: {error}"))?;
        all.extend(scenes.into_iter().map(|scene| Scene { only_decklog, ..scene }));
    }
    Ok(all)
}

fn read(file: &str) -> Outcome<Vec<Scene>> {
    let scenes: Vec<Scene> =
        serde_saphyr::from_str(&std::fs::read_to_string(format!("{DIRECTORY}/{file}"))?)?;
    match scenes.iter().flat_map(|scene| &scene.rows).find(|row| !row.unknown.is_empty()) {
        Some(row) => Err(format!("{} has unknown fields: {:?}", row.name, row.unknown).into()),
        None => Ok(scenes),
    }
}

impl Scene {
    /// Returns each row once for each of its interfaces, with the name that the results show.
    pub fn rows(&self) -> Vec<(String, &Row, Interface)> {
        let mut rows = Vec::new();
        for row in &self.rows {
            for &interface in if row.via.is_empty() { &[Interface::Grpc][..] } else { &row.via } {
                rows.push((format!("{}: {}{}", self.name, row.name, interface.suffix()), row, interface));
            }
        }
        rows
    }

    pub fn uses_tls(&self) -> bool {
        self.rows.iter().any(|row| row.via.contains(&Interface::Tls))
    }
}

impl Interface {
    fn suffix(self) -> &'static str {
        match self {
            Self::Grpc => "",
            Self::Tls => " (TLS)",
            Self::Json => " (JSON)",
            Self::Websocket => " (WebSocket)",
            Self::Follower => " (follower)",
            Self::GrpcProxy => " (gRPC proxy)",
            Self::Gateway => " (gateway)",
        }
    }
}
