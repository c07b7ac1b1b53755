//! Compiles `proto/` into messages and services without protoc.

use std::path::PathBuf;

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

const PROTO_FILES: [&str; 13] = [
    "proto/rpc.proto",
    "proto/kv.proto",
    "proto/auth.proto",
    "proto/membership.proto",
    "proto/v3lock.proto",
    "proto/v3election.proto",
    "proto/health.proto",
    "proto/log.proto",
    "proto/peer.proto",
    "proto/move.proto",
    "proto/size.proto",
    "proto/usage.proto",
    "proto/console.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    // An unoptimized server warns. The guard's baseline and the CPU limits of tests depend on the level, too.
    println!("cargo:rustc-env=DECKLOG_OPT_LEVEL={}", std::env::var("OPT_LEVEL")?);
    // See src/base/system.rs.
    println!("cargo:rustc-check-cfg=cfg(portable)");
    if std::env::var("CARGO_CFG_TARGET_OS")? != "linux" {
        println!("cargo:rustc-cfg=portable");
    }
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_imports(true).open_files(PROTO_FILES)?;
    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out_dir.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    let files = compiler.file_descriptor_set();
    std::fs::write(out_dir.join("rpcs.rs"), rpcs(&files))?;
    std::fs::write(out_dir.join("message_types.rs"), message_types(&compiler.descriptor_pool()))?;
    tonic_prost_build::configure()
        .bytes(".")
        // Most commands have none, and all are moved about.
        .boxed(".decklog.Command.requester")
        .codec_path("crate::wire::MessageCodec")
        // Stored pairs and events travel as their encoded bytes (src/wire.rs).
        .extern_path(".mvccpb.KeyValue", "crate::wire::EncodedKeyValue")
        .extern_path(".mvccpb.Event", "crate::wire::EncodedEvent")
        .compile_fds(files)?;
    Ok(())
}

/// Every RPC for clients as (service, method, client streams, server streams), for what is counted per RPC.
fn rpcs(files: &protox::prost_reflect::prost_types::FileDescriptorSet) -> String {
    let mut table = String::from("&[\n");
    for file in files.file.iter().filter(|file| file.package() != "decklogpeer") {
        for service in &file.service {
            for method in &service.method {
                table += &format!(
                    "    (\"{}.{}\", \"{}\", {}, {}),\n",
                    file.package(),
                    service.name(),
                    method.name(),
                    method.client_streaming(),
                    method.server_streaming()
                );
            }
        }
    }
    table + "]\n"
}

/// Returns the table of message types for the JSON writer, sorted by full name. `src/wire/json/schema.rs` defines its
/// types.
fn message_types(pool: &DescriptorPool) -> String {
    let mut sorted: Vec<_> = pool.all_messages().collect();
    sorted.sort_by(|a, b| a.full_name().cmp(b.full_name()));
    let mut table = String::from("&[\n");
    for message in &sorted {
        let fields: String = message.fields().map(|field| json_field(&field, &sorted)).collect();
        table += &format!("MessageType {{ full_name: {:?}, fields: &[\n{fields}] }},\n", message.full_name());
    }
    table + "]\n"
}

/// Returns the source of one field in the JSON writer's table. `sorted` are all message types, in the table's order.
fn json_field(field: &FieldDescriptor, sorted: &[MessageDescriptor]) -> String {
    let index =
        |message: &MessageDescriptor| sorted.partition_point(|other| other.full_name() < message.full_name());
    let (shape, start) = match field.containing_oneof() {
        Some(_) => ("Oneof", ""),
        None if field.is_map() => ("Map", "{"),
        None if field.is_list() => ("List", "["),
        None if field.supports_presence() => ("Optional", ""),
        None => ("Implicit", ""),
    };
    let (kind, wire_type) = match field.kind() {
        _ if field.is_packed() => ("Unsupported".into(), "LengthDelimited"),
        Kind::Bool => ("Bool".into(), "Varint"),
        Kind::Uint32 => ("Uint32".into(), "Varint"),
        Kind::Uint64 => ("Uint64".into(), "Varint"),
        Kind::Int64 => ("Int64".into(), "Varint"),
        Kind::Double => ("Double".into(), "SixtyFourBit"),
        Kind::Enum(declared) => {
            let values = declared.values().map(|value| (value.number(), value.name().to_owned()));
            (format!("Enum(&{:?})", Vec::from_iter(values)), "Varint")
        }
        Kind::String => ("String".into(), "LengthDelimited"),
        Kind::Bytes => ("Bytes".into(), "LengthDelimited"),
        Kind::Message(message) if !field.is_map() => {
            (format!("Message(TypeIndex({}))", index(&message)), "LengthDelimited")
        }
        Kind::Message(entry) if entry.map_entry_key_field().kind() == Kind::Uint64 => {
            (format!("MapEntry(TypeIndex({}))", index(&entry)), "LengthDelimited")
        }
        _ => ("Unsupported".into(), "LengthDelimited"),
    };
    let (number, name) = (field.number(), field.name());
    let opening = format!("\"{name}\":{start}");
    format!(
        "    Field {{ number: {number}, name: {name:?}, opening: {opening:?}, shape: Shape::{shape}, \
         kind: Kind::{kind}, wire_type: WireType::{wire_type} }},\n"
    )
}
