//! `telegraft debug bundle`: one file with what all hosts know about themselves, for whoever looks into a problem.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use clap::{Args, Subcommand};
use flate2::{Compression, write::GzEncoder};
use prost_reflect::{DescriptorPool, DynamicMessage};
use serde_json::json;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::{Failure, in_one_line},
    files::{Destination, create, write_failure},
    output::{Output, counted, quoted},
    streams::stderr_line,
};
use telegraft_proto::v1::{FILE_DESCRIPTOR_SET, GetActivity, GetDiagnosis};
use tonic::Status;

use super::each_host::{EachHost, WhichHosts, first_line, list_hosts, monitor_client, unless_all_failed};

/// Default time limit for a host's part.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The folder that has all files of a bundle.
const FOLDER: &str = "telegraft-debug";

/// `telegraft debug`
#[derive(Subcommand, Debug)]
pub enum DebugCommand {
    /// Write the status, metrics, configuration and newest log lines of all hosts to one file
    #[command(after_help = "\
The bundle has no data of machines, no modules, no lines that modules have logged, no keys and no tokens. It does have \
names and addresses: of hosts, machines, modules and callers.")]
    Bundle(BundleArgs),
}

/// `telegraft debug bundle`
#[derive(Args, Debug)]
pub struct BundleArgs {
    /// The file to create; `-`: standard output [default: telegraft-debug-TIME.tar.gz]
    file: Option<PathBuf>,
    #[command(flatten)]
    which: WhichHosts,
}

/// Texts by file name.
type Files = BTreeMap<String, String>;

/// Writes a bundle. A host that does not answer is named in it.
pub async fn run(target: &Target, command: &DebugCommand, output: Output) -> Result<(), Failure> {
    let DebugCommand::Bundle(args) = command;
    let now = SystemTime::now();
    let time = humantime::format_rfc3339_seconds(now).to_string();
    let path = args.file.clone().unwrap_or_else(|| format!("{FOLDER}-{}.tar.gz", time.replace([':', '-'], "")).into());
    let mut each_host = EachHost::<()>::find(target, &args.which).await?;
    let replies = each_host.call_all("cannot get the host's part", async |connection: &Connection, (): &()| {
        fetch_host_files(connection).await
    });
    let replies = unless_all_failed(replies.await)?;
    let mut files = Files::new();
    let mut answered = Vec::new();
    let mut missing = Vec::new();
    for (host, reply) in each_host.hosts.iter().zip(replies) {
        match reply {
            Ok((id, host_files)) => {
                files.extend(host_files.into_iter().map(|(name, text)| (format!("host-{id}/{name}"), text)));
                answered.push(id);
            }
            Err(failure) => {
                stderr_line(format_args!("warning: the bundle lacks {}: {}", host.address, first_line(&failure)));
                missing.push(json!({ "host_id": host.id, "address": host.address, "error": first_line(&failure) }));
            }
        }
    }
    let about = json!({ "time": time, "version": env!("CARGO_PKG_VERSION"), "hosts": answered, "missing": missing });
    files.insert("bundle.json".to_owned(), format!("{about:#}\n"));
    let failed = |error| write_failure(&path, &error);
    let archive = archive(&files, now).map_err(failed)?;
    match Destination::open(&path).map_err(failed)? {
        Destination::Stream(mut stream) => return stream.write_all(&archive).map_err(failed),
        // Only its owner can read it.
        Destination::File(file) => create(&file, &archive, 0o600).map_err(failed)?,
    }
    if output.json {
        return output.json(&json!({ "file": path.display().to_string(), "hosts": answered, "missing": missing }));
    }
    let hosts = counted(each_host.hosts.len() as u64, "host");
    output.line(&format!("wrote {}, with {} of {hosts}", quoted(&path), answered.len()));
    Ok(())
}

/// The id and the files of one host.
async fn fetch_host_files(connection: &Connection) -> Result<(u64, Files), Status> {
    let diagnosis =
        monitor_client(connection).diagnose(connection.request_within(GetDiagnosis {}, TIMEOUT)).await?.into_inner();
    let activity = monitor_client(connection).activity(connection.request(GetActivity {})).await;
    let mut files: Files = diagnosis.files.into_iter().collect();
    files.insert("status.json".to_owned(), as_json("HostStatus", connection.status(false).await));
    files.insert("hosts.json".to_owned(), as_json("HostList", list_hosts(connection).await));
    files.insert("activity.json".to_owned(), as_json("HostActivity", activity.map(tonic::Response::into_inner)));
    Ok((diagnosis.host_id, files))
}

/// A reply of this type in protobuf's JSON form, or why there is none.
fn as_json(name: &str, reply: Result<impl prost::Message, Status>) -> String {
    let converted = reply.map_err(|status| in_one_line(&status)).and_then(|reply| {
        let pool = DescriptorPool::decode(FILE_DESCRIPTOR_SET).map_err(|error| error.to_string())?;
        let kind = pool.get_message_by_name(&format!("telegraft.v1.{name}")).ok_or("an unknown message")?;
        let message = DynamicMessage::decode(kind, &reply.encode_to_vec()[..]).map_err(|error| error.to_string())?;
        serde_json::to_value(message).map_err(|error| error.to_string())
    });
    format!("{:#}\n", converted.unwrap_or_else(|why| json!({ "error": why })))
}

/// The compressed archive of the files.
fn archive(files: &Files, now: SystemTime) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
        // This refuses a name with `..`, so a host cannot make the archive write outside of its folder.
        archive.append_data(&mut header, format!("{FOLDER}/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}
