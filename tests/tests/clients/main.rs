//! Tests the client libraries in `clients/` against real clusters, with the stubs of `telegraft module client` and the
//! examples of their READMEs. Installs them as users do, so it needs python3 with venv, node and npm, and their
//! packages from the network.

mod beacon;
mod checks;
mod command_line;
mod driver;
mod kv;
mod links;
mod plaintext;
mod proxy;
mod subscriptions;
mod tokens;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    sync::atomic::Ordering,
};

use anyhow::{Context as _, Result, ensure};
use telegraft_proto::{kv as native, v1::LocateMachine, v1::telegraft_client::TelegraftClient};
use telegraft_tests::{
    client::reason,
    cluster::{Cluster, Plan},
    command::at,
    host, process,
    repository::in_repository,
};
use tokio::process::Command;
use tonic::{Code, Request};

use self::{checks::addresses, driver::Driver};

/// The hosts in the READMEs' examples.
const EXAMPLE_HOSTS: &str = r#"["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"]"#;
/// What the examples print.
const EXAMPLE_OUTPUT: &str = "version 1: tea\nno such key\n";
/// The versions of Python's packages that are tested.
const PYTHON_PACKAGES: [&str; 3] = ["grpcio==1.86.1", "grpcio-tools==1.86.1", "protobuf==7.37.1"];

/// The first block of code in a library's README.
fn example(language: &str) -> Result<String> {
    let readme = fs::read_to_string(in_repository(&format!("clients/{language}/README.md")))?;
    let (_, rest) = readme.split_once(&format!("```{language}\n")).context("no example")?;
    let (code, _) = rest.split_once("```").context("no end of the example")?;
    ensure!(code.contains(EXAMPLE_HOSTS), "the example has other hosts");
    Ok(code.to_owned())
}

/// A folder in which commands run, with the programs of its Python environment.
struct Project(tempfile::TempDir);

impl Project {
    fn new() -> Result<Self> {
        let project = Self(tempfile::tempdir()?);
        fs::write(project.path("mirror.wasm"), telegraft_fixtures::MIRROR)?;
        fs::write(project.path("beacon.wasm"), telegraft_modules::BEACON)?;
        Ok(project)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, program: impl AsRef<Path>, arguments: &[&str]) -> Command {
        let mut command = Command::new(program.as_ref());
        process::prepare(command.as_std_mut());
        command.args(arguments).current_dir(self.0.path()).env("TELEGRAFT_PYTHON", self.path("venv/bin/python"));
        command
    }

    /// Runs a program, and returns its output.
    async fn run(&self, program: impl AsRef<Path>, arguments: &[&str]) -> Result<String> {
        let what = format!("{} {arguments:?}", program.as_ref().display());
        let ran = self.command(program, arguments).stdin(Stdio::null()).kill_on_drop(true).output().await;
        let ran = ran.with_context(|| format!("{what} cannot be run: is it installed?"))?;
        let printed = String::from_utf8_lossy(&ran.stdout).into_owned();
        ensure!(ran.status.success(), "{what}: {}\n{printed}{}", ran.status, String::from_utf8_lossy(&ran.stderr));
        Ok(printed)
    }

    /// Commits these files of the working tree to a repository of their own, and returns its URL as pip and npm take
    /// it.
    async fn publish(&self, paths: &[&str]) -> Result<String> {
        let origin = self.path("origin").display().to_string();
        let tree = in_repository("").display().to_string();
        self.run("git", &["init", "--quiet", "--bare", &origin]).await?;
        let git = ["-C", &tree, "--git-dir", &origin, "--work-tree", ".", "-c", "commit.gpgsign=false"];
        self.run("git", &[&git[..], &["add", "--", ".gitignore"], paths].concat()).await?;
        let commit = ["-c", "user.name=test", "-c", "user.email=test@localhost", "commit", "--message", "test"];
        self.run("git", &[&git[..], &commit].concat()).await?;
        Ok(format!("git+file://{origin}"))
    }

    /// Generates the stubs of the active module, of a module with every form of message and name, and of one with a
    /// subscription.
    async fn generate(&self, cluster: &Cluster, language: &str, out: &str) -> Result<()> {
        let telegraft = host::binary()?;
        let host = cluster.client(1)?.address().to_string();
        for source in [&["--host", &host][..], &["mirror.wasm"], &["beacon.wasm"]] {
            self.run(&telegraft, &[&["module", "client", "--language", language, "--out", out], source].concat())
                .await?;
        }
        Ok(())
    }

    fn write_example(&self, cluster: &Cluster, language: &str, file: &str) -> Result<()> {
        Ok(fs::write(self.path(file), example(language)?.replace(EXAMPLE_HOSTS, &format!("{:?}", addresses(cluster))))?)
    }
}

async fn cluster_with_kv() -> Result<Cluster> {
    let mut cluster = Cluster::start().await?;
    cluster.install(telegraft_modules::KV).await?;
    Ok(cluster)
}

/// Has the lines of the example in the README of the crate.
async fn example_in_rust(hosts: Vec<String>) -> Result<()> {
    use kv::{GetRequest, KvClient, PutRequest};
    use telegraft_client::{Client, Code, Options};

    let kv = KvClient(Client::new(hosts, Options::default())?);

    kv.put(PutRequest { key: "drink".into(), value: b"tea".to_vec() }).await?;
    let reply = kv.get(GetRequest { key: "drink".into() }).await?;
    assert_eq!((reply.version, &reply.value[..]), (1, &b"tea"[..]));

    let error = kv.get(GetRequest { key: "food".into() }).await.unwrap_err();
    assert_eq!(error.code, Code::NotFound);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_library_applies_each_write_once() -> Result<()> {
    let project = Project::new()?;
    let mut cluster = cluster_with_kv().await?;
    project.generate(&cluster, "rust", ".").await?;
    for (file, compiled) in [("kv.rs", include_str!("kv.rs")), ("beacon.rs", include_str!("beacon.rs"))] {
        let generated = fs::read_to_string(project.path(file))?;
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            fs::write(in_repository(&format!("tests/tests/clients/{file}")), &generated)?;
        }
        ensure!(generated == compiled, "{file} is outdated; UPDATE_GOLDENFILES=1 writes it");
    }
    syn::parse_file(&fs::read_to_string(project.path("mirror.rs"))?)?;

    let lines: Vec<&str> = include_str!("main.rs").lines().map(str::trim).collect();
    for line in example("rust")?.lines().filter(|line| !line.contains(EXAMPLE_HOSTS)) {
        ensure!(lines.contains(&line), "the README's example has a line that is not tested: {line}");
    }
    example_in_rust(addresses(&cluster)).await?;
    links::a_single_attempt_avoids_the_host_that_has_failed(&cluster).await?;
    checks::all(&Driver::rust(), &mut cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_python_library_applies_each_write_once() -> Result<()> {
    let project = Project::new()?;
    let python = project.path("venv/bin/python");
    let library = format!("{}#subdirectory=clients/python", project.publish(&["clients/python"]).await?);
    project.run("python3", &["-m", "venv", "venv"]).await?;
    project.run(&python, &[&["-m", "pip", "install", "--no-compile", &library], &PYTHON_PACKAGES[..]].concat()).await?;

    let mut cluster = cluster_with_kv().await?;
    project.generate(&cluster, "python", ".").await?;
    project
        .run(&python, &["-c", "import stock_client; from mirror_client import *; UsersClient.get_url, UsersClient.import_, RoomsClient"])
        .await?;
    project.run(&python, &["-c", include_str!("plaintext.py")]).await?;
    project.write_example(&cluster, "python", "example.py")?;
    assert_eq!(project.run(&python, &["example.py"]).await?, EXAMPLE_OUTPUT);

    let hosts = addresses(&cluster);
    let create = ["machine", "create", "forks", "--module", "beacon.wasm", "--host", &hosts[0]];
    project.run(host::binary()?, &create).await?;
    let forks = ["-c", include_str!("forks.py")].into_iter().chain(hosts.iter().map(String::as_str));
    project.run(&python, &forks.collect::<Vec<_>>()).await?;

    // This kills host 3, because the next checks count their attempts at host 1.
    let program = host::binary()?.display().to_string();
    let killed = cluster.host(3)?.process().load(Ordering::Relaxed).to_string();
    project.run(&python, &["-c", include_str!("live.py"), &program, &killed, &hosts[2], &hosts[1], &hosts[0]]).await?;
    cluster.host_mut(3)?.end();
    cluster.start_host(3).await?;
    cluster.wait_until_applied().await?;

    fs::write(project.path("driver.py"), include_str!("driver.py"))?;
    let driver = Driver::process(&mut project.command(&python, &["driver.py"]))?;
    checks::all(&driver, &mut cluster).await?;
    driver.end().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_typescript_library_applies_each_write_once() -> Result<()> {
    let project = Project::new()?;
    let library = |name: &str| in_repository(&format!("clients/typescript/{name}")).display().to_string();
    let files = [".npmrc", "package.json", "package-lock.json", "tsconfig.json"].map(library);
    project.run("cp", &[&["-r"], &files.each_ref().map(String::as_str)[..], &["."]].concat()).await?;
    project.run("npm", &["ci", "--no-audit"]).await?;
    let url = project.publish(&["package.json", "clients/typescript"]).await?;
    // The program gets the library from git, and finds the other packages in the folder above its own.
    fs::create_dir(project.path("program"))?;
    fs::write(project.path("program/package.json"), r#"{ "type": "module" }"#)?;
    project.run("sh", &["-c", "cd program && npm install --no-audit --legacy-peer-deps \"$0\"", &url]).await?;

    let mut cluster = cluster_with_kv().await?;
    project.generate(&cluster, "typescript", "program").await?;
    project.write_example(&cluster, "typescript", "program/example.ts")?;
    fs::write(project.path("program/driver.ts"), include_str!("driver.ts"))?;
    let config = r#"{ "extends": "../tsconfig.json", "include": ["."], "exclude": ["node_modules"],
        "compilerOptions": { "types": ["node"], "declaration": false, "rootDir": ".", "outDir": "." } }"#;
    fs::write(project.path("program/tsconfig.json"), config)?;
    project.run(project.path("node_modules/.bin/tsc"), &["--project", "program"]).await?;
    project.run("node", &["program/stock_pb.js"]).await?;
    assert_eq!(project.run("node", &["program/example.js"]).await?, EXAMPLE_OUTPUT);

    fs::write(project.path("program/plaintext.js"), include_str!("plaintext.js"))?;
    project.run("node", &["program/plaintext.js"]).await?;
    fs::write(project.path("program/closing.js"), include_str!("closing.js"))?;
    project.run("node", &["--expose-gc", "program/closing.js", &addresses(&cluster)[0]]).await?;

    let driver = Driver::process(&mut project.command("node", &["program/driver.js"]))?;
    checks::all(&driver, &mut cluster).await?;
    driver.end().await?;
    cluster.passed()
}

#[test]
fn the_package_at_the_top_is_that_of_the_typescript_library() -> Result<()> {
    let read = |file| anyhow::Ok(serde_json::from_slice::<serde_json::Value>(&fs::read(in_repository(file))?)?);
    let top = read("package.json")?;
    let library = read("clients/typescript/package.json")?;
    for key in ["name", "version", "license", "engines", "dependencies", "peerDependencies"] {
        assert_eq!(top[key], library[key], "{key}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_host_refuses_a_write_that_has_expired() -> Result<()> {
    let cluster = cluster_with_kv().await?;
    for (version, host) in (1..).zip(cluster.clients()) {
        let put = async |expires_index: &str| {
            let mut request = Request::new(native::PutRequest { key: "a".to_owned(), ..Default::default() });
            request.metadata_mut().insert("telegraft-expires-index", expires_index.parse()?);
            anyhow::Ok(native::kv_client::KvClient::new(host.channel()).put(request).await)
        };
        let index = TelegraftClient::new(host.channel()).locate(LocateMachine::default()).await?.into_inner().index;
        let refusal = put(&index.to_string()).await?.err().context("an expired write was applied")?;
        let (reason, said) = reason(&refusal).context("no details")?;
        assert_eq!((refusal.code(), reason.as_str(), said["applied"].as_str()), (Code::Aborted, "WRITE_EXPIRED", "no"));
        ensure!(said["index"].parse::<u64>()? > 0, "{said:?}");
        assert_eq!(put("soon").await?.err().map(|status| status.code()), Some(Code::InvalidArgument));
        assert_eq!(put(&(index + 32_768).to_string()).await??.into_inner().version, version);
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_from_before_a_restore_is_refused_with_its_origin_and_reached_without() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    let host = cluster.client(1)?;
    let file = cluster.folder()?.join("main.tar").display().to_string();
    let kv = || native::kv_client::KvClient::new(host.channel());
    let put = async |expires_index: &str| {
        let mut request = Request::new(native::PutRequest { key: "a".to_owned(), ..Default::default() });
        request.metadata_mut().insert("telegraft-expires-index", expires_index.parse()?);
        anyhow::Ok(kv().put(request).await)
    };
    let get = async |index: &str| {
        let mut request = Request::new(native::GetRequest { key: "a".to_owned() });
        request.metadata_mut().insert("telegraft-consistency", format!("at-least:{index}").parse()?);
        anyhow::Ok(kv().get(request).await)
    };
    put("0").await??;
    at(host, &["backup", &file, "--json"]).await?.json()?;
    for _ in 0..20 {
        put("0").await??;
    }
    let undone = put("0").await??;
    let said = |key| anyhow::Ok(undone.metadata().get(key).context(key)?.to_str()?);
    let index = said("telegraft-index")?.parse::<u64>()?;
    let origin = said("telegraft-origin")?;
    at(host, &["restore", &file, "--into", "main", "--replace", "--yes", "--json"]).await?.json()?;

    let current = TelegraftClient::new(host.channel()).locate(LocateMachine::default()).await?.into_inner().origin;
    for refusal in [get(&format!("{index}@{origin}")).await?.err(), put(&format!("0@{origin}")).await?.err()] {
        let (reason, said) = reason(&refusal.context("another origin was served")?).context("no details")?;
        ensure!(reason == "OTHER_ORIGIN" && said["origin"] == current && said["applied"] == "no", "{said:?}");
    }
    // Clients that send no origin: their reads do not wait, and their writes in doubt have expired.
    assert_eq!(get(&index.to_string()).await??.into_inner().version, 1);
    assert_eq!(put(&(index + 32_768).to_string()).await?.err().map(|status| status.code()), Some(Code::Aborted));
    assert_eq!(put(&format!("0@{current}")).await??.into_inner().version, 2);
    cluster.passed()
}
