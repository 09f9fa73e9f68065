//! Descriptors of the services that every host has, whichever module is active, and how they are served together with a
//! module's files, whose names its author chooses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use prost::Message as _;
use prost_reflect::{
    DescriptorPool, MethodDescriptor,
    prost_types::{FileDescriptorProto, FileDescriptorSet},
};

/// The descriptor sets that clients may ask for: the services, and the details of errors.
const SETS: [&[u8]; 5] = [
    telegraft_proto::v1::FILE_DESCRIPTOR_SET,
    telegraft_proto::health::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    tonic_types::pb::FILE_DESCRIPTOR_SET,
];

/// The definitions in all `SETS`. A test checks that they are complete.
pub static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::from_file_descriptor_set(FileDescriptorSet { file: files() }).unwrap_or_default());

/// Maximum size of a message to the host's own services, in bytes, unless it has a payload: the transport's.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// Maximum size of a request to the health service, in bytes. It has only a name, and anyone may send it.
pub const HEALTH_MESSAGE_BYTES_MAX: usize = 1 << 10;

/// Whether a method, with or without a leading slash, checks the health of one service, which anyone may do.
pub fn is_health(method: &str) -> bool {
    matches!(method.strip_prefix('/').unwrap_or(method), "grpc.health.v1.Health/Check" | "grpc.health.v1.Health/Watch")
}

/// Whether a request's path is that of one of the host's own methods that stream their replies.
pub fn streams_replies(path: &str) -> bool {
    method(&POOL, path.trim_start_matches('/')).is_some_and(|method| method.is_server_streaming())
}

/// Whether a request's path is that of reflection.
pub fn is_reflection(path: &str) -> bool {
    matches!(
        path,
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
            | "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
    )
}

/// Prefix for a file of the host whose name a module's file already has.
const RENAMED: &str = "telegraft-host/";

/// The files of all `SETS`, without duplicates.
fn files() -> Vec<FileDescriptorProto> {
    let mut names = BTreeSet::new();
    let all = SETS.iter().filter_map(|set| FileDescriptorSet::decode(*set).ok()).flat_map(|set| set.file);
    all.filter(|file| names.insert(file.name().to_owned())).collect()
}

/// Full names of the host's own services.
pub fn services() -> Vec<String> {
    files().iter().flat_map(services_of).collect()
}

/// The host's own methods, each with its full name.
pub fn methods() -> Vec<(String, MethodDescriptor)> {
    let all = POOL.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    all.map(|method| (format!("{}/{}", method.parent_service().full_name(), method.name()), method)).collect()
}

/// Finds a method by its full name.
pub fn method(pool: &DescriptorPool, full_name: &str) -> Option<MethodDescriptor> {
    let (service, name) = full_name.split_once('/')?;
    pool.get_service_by_name(service)?.methods().find(|method| method.name() == name)
}

/// Full names of the services that a file defines.
fn services_of(file: &FileDescriptorProto) -> Vec<String> {
    file.service.iter().map(|service| full_name(file, service.name())).collect()
}

/// The host's files to serve together with those of a module. A file whose name the module uses is renamed, and so are
/// its imports. A file that the module contains under any name is left out, because clients reject duplicate
/// definitions.
pub fn files_beside(module: &FileDescriptorSet) -> FileDescriptorSet {
    let mut names: BTreeMap<String, String> = BTreeMap::new();
    let mut file = files();
    file.retain(|own| {
        let copy = module.file.iter().find(|theirs| symbols(own).is_subset(&symbols(theirs)));
        names.extend(copy.map(|copy| (own.name().to_owned(), copy.name().to_owned())));
        copy.is_none()
    });
    let taken: BTreeSet<&str> = module.file.iter().map(|file| file.name()).collect();
    for own in file.iter().filter(|own| taken.contains(own.name())) {
        let mut name = format!("{RENAMED}{}", own.name());
        while taken.contains(name.as_str()) {
            name.insert_str(0, RENAMED);
        }
        names.insert(own.name().to_owned(), name);
    }
    for own in &mut file {
        for name in own.name.iter_mut().chain(&mut own.dependency) {
            if let Some(new) = names.get(name) {
                name.clone_from(new);
            }
        }
    }
    FileDescriptorSet { file }
}

/// Adds a module's files to those of other modules. Returns `false`, and adds none, if they contradict each other: a
/// file has another content, or a definition is in another file.
pub fn add_files(files: &mut FileDescriptorSet, module: FileDescriptorSet) -> bool {
    let new: Vec<FileDescriptorProto> = module.file.into_iter().filter(|file| !files.file.contains(file)).collect();
    let contradicts = |new: &FileDescriptorProto| {
        files.file.iter().any(|old| old.name() == new.name() || !symbols(old).is_disjoint(&symbols(new)))
    };
    if new.iter().any(contradicts) {
        return false;
    }
    files.file.extend(new);
    true
}

/// Full names of the definitions at the top level of a file.
fn symbols(file: &FileDescriptorProto) -> BTreeSet<String> {
    let messages = file.message_type.iter().map(|message| message.name());
    let enums = file.enum_type.iter().map(|item| item.name());
    let services = file.service.iter().map(|service| service.name());
    messages.chain(enums).chain(services).map(|name| full_name(file, name)).collect()
}

fn full_name(file: &FileDescriptorProto, name: &str) -> String {
    if file.package().is_empty() { name.to_owned() } else { format!("{}.{name}", file.package()) }
}

#[cfg(test)]
mod tests {
    use prost_reflect::prost_types::{DescriptorProto, ServiceDescriptorProto};

    use super::*;

    /// A module's file that defines a message and a service.
    fn file(name: &str) -> FileDescriptorProto {
        FileDescriptorProto {
            name: Some(name.to_owned()),
            package: Some("clinic.v1".to_owned()),
            message_type: vec![DescriptorProto { name: Some(format!("M{}", name.len())), ..Default::default() }],
            service: vec![ServiceDescriptorProto { name: Some(format!("S{}", name.len())), ..Default::default() }],
            ..Default::default()
        }
    }

    /// Builds a pool from the sets, which fails unless they are complete and free of contradictions.
    fn pool_of(sets: [&FileDescriptorSet; 2]) -> DescriptorPool {
        let mut pool = DescriptorPool::new();
        let all = sets.into_iter().flat_map(|set| set.file.clone());
        pool.add_file_descriptor_protos(all).unwrap();
        pool
    }

    #[test]
    fn every_host_serves_these() {
        assert_eq!(
            services(),
            [
                "telegraft.v1.Telegraft",
                "telegraft.v1.Modules",
                "telegraft.v1.Machines",
                "telegraft.v1.Cluster",
                "telegraft.v1.Access",
                "telegraft.v1.Events",
                "telegraft.v1.Alarms",
                "telegraft.v1.Monitor",
                "telegraft.v1.Rollouts",
                "telegraft.v1.Exports",
                "telegraft.v1.Webhooks",
                "telegraft.v1.Records",
                "telegraft.v1.Settings",
                "telegraft.v1.Templates",
                "telegraft.v1.Data",
                "telegraft.v1.Destinations",
                "telegraft.v1.Secrets",
                "telegraft.v1.Calls",
                "telegraft.v1.Projects",
                "telegraft.v1.Configuration",
                "telegraft.v1.Authorities",
                "grpc.health.v1.Health",
                "grpc.reflection.v1.ServerReflection",
                "grpc.reflection.v1alpha.ServerReflection",
            ]
        );
        let none = FileDescriptorSet::default();
        let pool = pool_of([&none, &files_beside(&none)]);
        assert!(pool.get_message_by_name("google.rpc.ErrorInfo").is_some());
        assert_eq!(POOL.services().len(), services().len());
    }

    #[test]
    fn modules_that_contradict_each_other_are_not_described_together() {
        let set = |files: &[&FileDescriptorProto]| FileDescriptorSet { file: files.iter().copied().cloned().collect() };
        let shared = file("shared.proto");
        let chat = file("chat");
        let mut files = set(&[&shared]);
        assert!(add_files(&mut files, set(&[&shared, &chat])));
        assert_eq!(files, set(&[&shared, &chat]));
        let newer = FileDescriptorProto { service: Vec::new(), ..shared.clone() };
        let moved = FileDescriptorProto { name: Some("moved".to_owned()), ..chat.clone() };
        for other in [newer, moved] {
            assert!(!add_files(&mut files, set(&[&other])), "{other:?}");
        }
        assert_eq!(files.file.len(), 2);
    }

    #[test]
    fn a_module_may_name_its_files_like_ours() {
        let mut module = FileDescriptorSet::default();
        for (number, own) in files().iter().enumerate() {
            let mut taken = file(own.name());
            taken.package = Some(format!("clinic.v{number}"));
            module.file.push(taken);
        }
        let also = format!("{RENAMED}{}", files()[0].name());
        module.file.push(file(&also));
        let beside = files_beside(&module);
        let pool = pool_of([&module, &beside]);
        for name in services().iter().chain(module.file.iter().flat_map(services_of).collect::<Vec<_>>().iter()) {
            assert!(pool.get_service_by_name(name).is_some(), "{name}");
        }
    }

    #[test]
    fn a_copy_of_ours_that_a_module_brings_serves_both() {
        let renamed =
            |name: &String| if name.starts_with("google/") { name.clone() } else { format!("google/rpc/{name}") };
        let mut copies: Vec<_> = files().into_iter().filter(|file| file.package().starts_with("google.")).collect();
        for copy in &mut copies {
            copy.name = copy.name.as_ref().map(renamed);
        }
        let module = FileDescriptorSet { file: copies };
        assert!(module.file.iter().any(|file| file.name() == "google/rpc/error_details.proto"), "{module:?}");
        let beside = files_beside(&module);
        assert!(beside.file.iter().all(|file| !file.package().starts_with("google.")), "{beside:?}");
        pool_of([&module, &beside]);

        // The renaming also applies to imports within the host's files.
        let module = FileDescriptorSet { file: module.file.into_iter().take(1).collect() };
        pool_of([&module, &files_beside(&module)]);
    }
}
