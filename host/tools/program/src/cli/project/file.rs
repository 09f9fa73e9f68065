//! Reads a project's `telegraft.toml`, and makes the checks of it that need other files. `telegraft_project::file` has
//! its rules.

use std::path::{Path, PathBuf};

use prost_reflect::{DescriptorPool, MethodDescriptor};
use telegraft_author::{APPLICATION_KEYS, MANIFEST_FILE, MODULE_KEYS, check_name, project_of, refuse_lenient_checks};
use telegraft_cli_base::{connect::port_of, failure::Failure, files, safe_text::one_line, streams::stderr_line};
use telegraft_config::settings::parse_duration;
use telegraft_project::file::{BuildOutput, DeploymentInput, ExternalRules, FileError, ProjectFile};
use telegraft_proto::route::{REQUEST, RESPONSE};
use telegraft_server_outside::{addresses::Network, destinations};

use crate::cli::module::author::build_failure;

static RULES: ExternalRules = ExternalRules {
    module_keys: &MODULE_KEYS,
    name: check_name,
    pattern: destinations::normalize,
    covers: |pattern, url| url.parse().is_ok_and(|url| destinations::Pattern::split(pattern).matches(&url)),
    network: |text| text.parse::<Network>().map(|network| network.to_string()).map_err(str::to_owned),
    duration: parse_duration,
    is_loopback: |url| url.parse().is_ok_and(|url| destinations::is_loopback(&url)),
};

/// Whether a folder has a file that describes more than a module. That may have errors.
pub fn is_application(folder: &Path) -> bool {
    let text = files::read_text(&folder.join(MANIFEST_FILE)).unwrap_or_default();
    let begins = |line: &str, key: &str| {
        line.trim_start_matches([' ', '\t', '['])
            .strip_prefix(key)
            .is_some_and(|rest| rest.starts_with([' ', '=', '.', ']']))
    };
    // A host's configuration may have the same file name, and has `hosts` too.
    text.lines().any(|line| APPLICATION_KEYS.iter().any(|key| *key != "hosts" && begins(line, key)))
}

/// Reads the file of a project.
pub fn load(project: &Path, environment: Option<&str>) -> Result<ProjectFile, Failure> {
    let missing = || {
        Failure::usage(format!(
            "{} is no folder with a {MANIFEST_FILE}: create a project with `telegraft new NAME`",
            project.display()
        ))
    };
    let folder = project_of(project).filter(|folder| folder.join(MANIFEST_FILE).exists()).ok_or_else(missing)?;
    let path = folder.join(MANIFEST_FILE);
    let text = files::read_text(&path)?;
    refuse_lenient_checks(&path, &text).map_err(|error| build_failure(error, false))?;
    ProjectFile::parse(folder, text, environment, &RULES).map_err(file_error_failure)
}

/// The failure for a mistake in the file.
pub fn file_error_failure(FileError { place, why }: FileError) -> Failure {
    let Some((file, line)) = place else { return Failure::usage(why) };
    let mut failure = Failure::usage(format!("{}:{line}: {}", file.display(), one_line(&why)));
    failure.details.add("file", file.to_string_lossy());
    failure.details.add("line", line);
    failure
}

/// Checks all that needs neither a cluster nor built modules, and warns of probable mistakes.
pub fn check(file: &ProjectFile) -> Result<(), Failure> {
    file.check().map_err(file_error_failure)?;
    for warning in file.warnings() {
        stderr_line(format_args!("warning: {}", file_error_failure(warning).message));
    }
    let mut modules = file.machines.values().filter_map(|machines| machines.module.as_ref());
    let Some(missing) = modules.find(|module| !file.folder.join(module.get_ref()).exists()) else { return Ok(()) };
    let why = format!("{} does not exist: name a module's folder, or a .wasm file", missing.get_ref().display());
    Err(file_error_failure(file.error(missing.span(), why)))
}

/// The addresses of the cluster that the file names.
pub fn hosts(file: &ProjectFile) -> Result<Vec<String>, Failure> {
    let checked = |host: &toml::Spanned<String>| {
        port_of(host.get_ref())
            .map(|_| host.get_ref().clone())
            .map_err(|why| file_error_failure(file.error(host.span(), why)))
    };
    file.hosts.iter().map(checked).collect()
}

/// The path of the profile that the file names. It must exist: any other cluster would be the wrong one.
pub fn profile(file: &ProjectFile) -> Result<Option<PathBuf>, Failure> {
    let Some(profile) = &file.profile else { return Ok(None) };
    let path = file.folder.join(profile.get_ref());
    if !path.exists() {
        let why = format!("{} does not exist: put your profile there, or name it with --profile FILE", path.display());
        return Err(file_error_failure(file.error(profile.span(), why)));
    }
    Ok(Some(path))
}

/// What a deployment submits, with the variables of this process.
pub fn desired_state(file: &ProjectFile, built: BuildOutput, for_dev: bool) -> Result<DeploymentInput, Failure> {
    file.deployment_input(built, for_dev, |name| std::env::var(name).ok()).map_err(file_error_failure)
}

/// The full name of the method that answers a route, among a module's descriptors. `name` may lack its package or its
/// service.
pub fn route_method(descriptors: &[u8], name: &str) -> Result<String, String> {
    let (full, method) = find_method(descriptors, name)?;
    if (method.input().full_name(), method.output().full_name()) == (REQUEST, RESPONSE) {
        return Ok(full);
    }
    Err(format!("{name} must take {REQUEST} and return {RESPONSE}, from `import \"telegraft_route.proto\";`"))
}

/// Like [`route_method`], for a method that allows uploads.
pub fn upload_method(descriptors: &[u8], name: &str) -> Result<String, String> {
    let (full, method) = find_method(descriptors, name)?;
    if ["name", "type", "size"].iter().all(|field| method.input().get_field_by_name(field).is_some()) {
        return Ok(full);
    }
    Err(format!("the request of {name} must have the fields `name` and `type`, which are texts, and the number `size`"))
}

/// Like [`route_method`], for a method that visitors may call.
pub fn visitor_method(descriptors: &[u8], name: &str) -> Result<String, String> {
    let (full, method) = find_method(descriptors, name)?;
    if method.is_client_streaming() || method.is_server_streaming() {
        return Err(format!("{name} streams, which visitors cannot use: open a read, which can be live"));
    }
    if method.input().full_name() == REQUEST {
        return Err(format!("{name} answers a route: open that route with `public = true`"));
    }
    Ok(full)
}

/// Finds the one method in a module's `descriptors` whose full name, `package.Service/Method`, is `name` or ends with
/// it after a dot or slash. Returns the full name too. The error is a message for the user.
fn find_method(descriptors: &[u8], name: &str) -> Result<(String, MethodDescriptor), String> {
    let pool = DescriptorPool::decode(descriptors).map_err(|error| error.to_string())?;
    let methods = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    let all: Vec<_> =
        methods.map(|method| (format!("{}/{}", method.parent_service().full_name(), method.name()), method)).collect();
    let is_named =
        |full: &str| full.strip_suffix(name).is_some_and(|before| before.is_empty() || before.ends_with(['.', '/']));
    match &all.iter().filter(|(full, _)| is_named(full)).collect::<Vec<_>>()[..] {
        [(full, method)] => Ok((full.clone(), method.clone())),
        [] => Err(format!("its module has no method {name}")),
        _ => Err(format!("its module has several methods {name}: add the service, as in SERVICE/{name}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_of_a_host_is_no_application() {
        let folder = tempfile::tempdir().unwrap();
        for (text, expected) in [("[[hosts]]\nid = 1", false), ("hosts = []\n[machines.a]", true)] {
            std::fs::write(folder.path().join(MANIFEST_FILE), text).unwrap();
            assert_eq!(is_application(folder.path()), expected, "{text}");
        }
    }
}
