//! Compiles the interface definitions, without protoc.

use std::{env, error::Error, path::PathBuf};

const FILES: [&str; 9] = [
    "mvccpb/kv.proto",
    "authpb/auth.proto",
    "etcdserverpb/rpc.proto",
    "v3lockpb/v3lock.proto",
    "v3electionpb/v3election.proto",
    "quorate/coord/v1/command.proto",
    "quorate/coord/v1/state.proto",
    "quorate/messaging/v1/messaging.proto",
    "quorate/messaging/v1/state.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(FILES, ["proto"])?;
    let [client, server] =
        ["CLIENT", "SERVER"].map(|feature| env::var_os(format!("CARGO_FEATURE_{feature}")).is_some());
    if server {
        let out = PathBuf::from(env::var("OUT_DIR")?);
        std::fs::write(out.join("descriptors.bin"), prost::Message::encode_to_vec(&descriptors))?;
    }
    // Without either, only messages are generated. Services also need the crates `tonic` and `tonic_prost`.
    tonic_prost_build::configure()
        .build_client(client)
        .build_server(server)
        .bytes(".")
        .skip_debug([".quorate.coord.v1.Secret"])
        .compile_fds(descriptors)?;
    Ok(())
}
