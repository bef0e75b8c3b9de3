//! Compiles the .proto files without `protoc`, and keeps the descriptor set for reflection and JSON.
#![allow(clippy::print_stdout, reason = "a build script talks to cargo on its standard output")]

mod annotations;
mod servers;
mod times;

use std::path::{Path, PathBuf};
use std::{env, error::Error, fs, io};

use prost::Message;
use prost_types::field_descriptor_proto::Type;
use prost_types::{EnumDescriptorProto, FileDescriptorSet};

const FILES: [&str; 35] = [
    "sandkeeper/v1/options.proto",
    "sandkeeper/v1/common.proto",
    "sandkeeper/v1/task.proto",
    "sandkeeper/v1/build_task.proto",
    "sandkeeper/v1/egress_log.proto",
    "sandkeeper/v1/judge.proto",
    "sandkeeper/v1/exec.proto",
    "sandkeeper/v1/volume.proto",
    "sandkeeper/v1/sandbox.proto",
    "sandkeeper/v1/process.proto",
    "sandkeeper/v1/activity.proto",
    "sandkeeper/v1/file.proto",
    "sandkeeper/v1/resume.proto",
    "sandkeeper/v1/multiplex.proto",
    "sandkeeper/v1/template.proto",
    "sandkeeper/v1/job.proto",
    "sandkeeper/v1/blob.proto",
    "sandkeeper/v1/image.proto",
    "sandkeeper/v1/build.proto",
    "sandkeeper/v1/event.proto",
    "sandkeeper/v1/fleet.proto",
    "sandkeeper/v1/egress.proto",
    "sandkeeper/v1/secret.proto",
    "sandkeeper/v1/agent_volume.proto",
    "sandkeeper/v1/agent.proto",
    "sandkeeper/v1/store_relay.proto",
    "sandkeeper/v1/image_index.proto",
    "sandkeeper/v1/cluster.proto",
    "sandkeeper/v1/access.proto",
    "sandkeeper/v1/namespace.proto",
    "sandkeeper/v1/ssh_key.proto",
    "sandkeeper/v1/login.proto",
    "sandkeeper/v1/owner.proto",
    "sandkeeper/v1/certificate.proto",
    "sandkeeper/internal/v1/peer.proto",
];

/// Messages that were released with `Eq` and `Hash`, and those that they contain. prost does not derive these for a
/// message with a map or a list of messages.
const HASHABLE: &[&str] = &[
    "ConfirmRestoreResponse",
    "CopyOrder",
    "CreateTokenResponse",
    "EgressPlan",
    "EgressSources",
    "ForkSandboxRequest",
    "GetJobResponse",
    "GroupResult",
    "InterceptedHost",
    "Job",
    "JobResult",
    "ListTemplatesRequest",
    "RotateTokenResponse",
    "SubmitJobResponse",
    "Token",
    "UpdateCommand",
];

const CODEC: &str = "crate::codec::Protobuf";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=sandkeeper");
    let mut compiler = protox::Compiler::new(["."])?;
    compiler.include_source_info(true).include_imports(true).open_files(FILES)?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let pool = compiler.descriptor_pool();
    fs::write(out.join("rpcs.rs"), annotations::rpcs(&pool)?)?;
    fs::write(out.join("options.rs"), annotations::options(&pool)?)?;
    fs::write(out.join("times.rs"), times::layouts(&pool)?)?;
    let descriptors = annotations::remove_definitions(compiler.file_descriptor_set());
    // tonic-prost-build ignores `file_descriptor_set_path` when it is given compiled descriptors.
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    fs::write(out.join("messages.bin"), messages_only(descriptors.clone()).encode_to_vec())?;
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    for message in HASHABLE {
        config.message_attribute(format!("sandkeeper.v1.{message}"), "#[derive(Eq, Hash)]");
    }
    tonic_prost_build::configure()
        .codec_path(CODEC)
        .bytes(".sandkeeper.internal.v1")
        .bytes(".sandkeeper.v1.ExecInput")
        .bytes(".sandkeeper.v1.ExecOutput")
        .bytes(".sandkeeper.v1.JobTask")
        .bytes(".sandkeeper.v1.JobFile")
        .bytes(".sandkeeper.v1.JobResult")
        .bytes(".sandkeeper.v1.JobData")
        .bytes(".sandkeeper.v1.CaseResult")
        .bytes(".sandkeeper.v1.CollectedFile")
        .bytes(".sandkeeper.v1.ReadFileResponse")
        .bytes(".sandkeeper.v1.WriteFileRequest")
        .bytes(".sandkeeper.v1.ForwardPortRequest")
        .bytes(".sandkeeper.v1.ForwardPortResponse")
        .bytes(".sandkeeper.v1.UploadBlobRequest")
        .bytes(".sandkeeper.v1.DownloadBlobResponse")
        .bytes(".sandkeeper.v1.ReadObjectResponse")
        .bytes(".sandkeeper.v1.ReadIndexBlobResponse")
        .bytes(".sandkeeper.v1.CreateObjectRequest")
        .bytes(".sandkeeper.v1.MultiplexedWrite")
        .bytes(".sandkeeper.v1.MultiplexedResult")
        .btree_map(".sandkeeper")
        .boxed(".sandkeeper.v1.CreateSandboxRequest.options")
        .boxed(".sandkeeper.v1.Sandbox.options")
        .boxed(".sandkeeper.v1.BuildRecipe.options")
        .boxed(".sandkeeper.v1.CreateCommand.options")
        .boxed(".sandkeeper.v1.CreateCommand.cluster_image")
        .boxed(".sandkeeper.v1.CreateCommand.egress_plan")
        .boxed(".sandkeeper.v1.UpdateCommand.egress_plan")
        .boxed(".sandkeeper.v1.TaskResult.egress_log")
        .boxed(".sandkeeper.v1.ExecTask.task.build")
        .boxed(".sandkeeper.v1.TaskResult.build")
        .boxed(".sandkeeper.v1.TaskResult.listener")
        .boxed(".sandkeeper.v1.SandboxStats.image")
        .boxed(".sandkeeper.v1.TunnelUp.frame")
        .boxed(".sandkeeper.v1.JobTask.checker")
        .boxed(".sandkeeper.v1.JobTask.interactor")
        .boxed(".sandkeeper.v1.JobTask.compile")
        .boxed(".sandkeeper.v1.JobResult.compile")
        .boxed(".sandkeeper.v1.StartTask.job_setup")
        .boxed(".sandkeeper.v1.ExecCommand.activity")
        .boxed(".sandkeeper.v1.ExecInput.input.cell_ended")
        // The generated `connect` of a transport would clash with AgentService.Connect; clients take a channel.
        .build_transport(false)
        .emit_rerun_if_changed(false)
        .compile_fds_with_config(descriptors.clone(), config)?;
    compile_encoded(descriptors, &out.join("encoded"))?;
    let public = out.join("sandkeeper.v1.rs");
    fs::write(&public, servers::add_defaults(fs::read_to_string(&public)?)?)?;
    for file in [public, out.join("sandkeeper.internal.v1.rs"), out.join("encoded/sandkeeper.v1.rs")] {
        fs::write(&file, servers::share_unary_handler(&fs::read_to_string(&file)?)?)?;
    }
    Ok(())
}

/// Removes what formatting a public message does not need. Comments alone are three quarters of the bytes.
fn messages_only(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    descriptors.file.retain(|file| file.package() != "sandkeeper.internal.v1");
    for file in &mut descriptors.file {
        file.source_code_info = None;
        file.service.clear();
    }
    descriptors
}

/// Generates `EventService` with a `WatchEventsResponse` whose events are bytes. It reuses all other types.
fn compile_encoded(mut descriptors: FileDescriptorSet, out: &Path) -> io::Result<()> {
    let mut builder = tonic_prost_build::configure()
        .codec_path(CODEC)
        .bytes(".sandkeeper.v1.WatchEventsResponse")
        .build_client(false)
        .build_transport(false)
        .emit_rerun_if_changed(false)
        .out_dir(out);
    descriptors.file.retain(|file| file.package() == "sandkeeper.v1");
    for file in &mut descriptors.file {
        file.service.retain(|service| service.name() == "EventService");
        for message in &mut file.message_type {
            if message.name() == "WatchEventsResponse" {
                for events in message.field.iter_mut().filter(|field| field.name() == "events") {
                    events.set_type(Type::Bytes);
                    events.type_name = None;
                }
            } else {
                let name = message.name();
                builder = builder.extern_path(format!(".sandkeeper.v1.{name}"), format!("crate::v1::{name}"));
            }
        }
        for name in file.enum_type.iter().map(EnumDescriptorProto::name) {
            builder = builder.extern_path(format!(".sandkeeper.v1.{name}"), format!("crate::v1::{name}"));
        }
    }
    fs::create_dir_all(out)?;
    builder.compile_fds(descriptors)
}
