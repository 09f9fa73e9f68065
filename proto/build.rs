//! Compiles the .proto files with protox (no protoc needed). Each package also gets its file
//! descriptor set: a module embeds its own, and the host's reflection serves the others.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message;

/// `FieldDescriptorProto.Type.TYPE_BYTES`.
const TYPE_BYTES: i32 = 12;

const PACKAGES: &[(&str, &[&str])] = &[
    (
        "telegraft",
        &[
            "telegraft/v1/telegraft.proto",
            "telegraft/v1/monitor.proto",
            "telegraft/v1/rollouts.proto",
            "telegraft/v1/events.proto",
            "telegraft/v1/export.proto",
            "telegraft/v1/webhooks.proto",
            "telegraft/v1/records.proto",
            "telegraft/v1/settings.proto",
            "telegraft/v1/templates.proto",
            "telegraft/v1/data.proto",
            "telegraft/v1/destinations.proto",
            "telegraft/v1/calls.proto",
            "telegraft/v1/socket.proto",
            "telegraft/v1/projects.proto",
            "telegraft/v1/streams.proto",
            "telegraft/v1/configuration.proto",
            "telegraft/v1/authorities.proto",
        ],
    ),
    (
        "internal",
        &[
            "telegraft/internal/v1/archive.proto",
            "telegraft/internal/v1/directory.proto",
            "telegraft/internal/v1/enrollment.proto",
            "telegraft/internal/v1/entry.proto",
            "telegraft/internal/v1/peer.proto",
            "telegraft/internal/v1/records.proto",
        ],
    ),
    ("health", &["grpc/health/v1/health.proto"]),
    ("route", &["../guest/rust/build/proto/telegraft_route.proto"]),
    ("chat", &["chat/v1/chat.proto"]),
    ("beacon", &["beacon/v1/beacon.proto"]),
    ("teller", &["teller/v1/teller.proto"]),
    ("queue", &["queue/v1/queue.proto"]),
    ("kv", &["kv/v1/kv.proto"]),
];

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var("OUT_DIR")?);
    for (name, files) in PACKAGES {
        for file in *files {
            println!("cargo::rerun-if-changed={file}");
        }
        let mut descriptors = protox::compile(*files, [".", "../guest/rust/build/proto"])?;
        fs::write(out.join(format!("{name}.bin")), descriptors.encode_to_vec())?;

        // A `Value` stays encoded, which is the same on the wire. Decoded, it can take a hundred times its size, so a
        // host decodes one only for a caller that it has authorized, and on a thread for such work.
        let messages = descriptors.file.iter_mut().flat_map(|file| &mut file.message_type);
        for field in messages.flat_map(|message| &mut message.field).filter(|field| field.name() == "json") {
            if field.type_name() == ".google.protobuf.Value" {
                field.r#type = Some(TYPE_BYTES);
                field.type_name = None;
                field.proto3_optional = Some(true);
            }
        }

        let mut config = prost_build::Config::new();
        config.bytes(["."]);
        // Otherwise this rare field doubles the size of every `Command`.
        config.boxed(".telegraft.internal.v1.InheritSettings.limits");
        config.boxed(".telegraft.internal.v1.ForwardRequest.relayed");
        #[cfg(feature = "grpc")]
        tonic_prost_build::configure().compile_fds_with_config(descriptors, config)?;
        #[cfg(not(feature = "grpc"))]
        config.compile_fds(descriptors)?;
    }
    Ok(())
}
