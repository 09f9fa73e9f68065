//! Warns of the web pages whose origins the hosts of `telegraft dev` refuse. A browser does not tell a page why its
//! call has failed, so only the hosts' logs have the reason.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{Read as _, Seek as _, SeekFrom},
};

use telegraft_cli_base::{local::LocalCluster, safe_text::one_line};
use telegraft_config::settings::REFUSED_ORIGIN;

/// Follows the logs of all hosts.
pub struct RefusedOrigins {
    logs: Vec<File>,
    reported: BTreeSet<String>,
}

impl RefusedOrigins {
    /// Begins at the present end of each log.
    pub fn follow_logs(cluster: &LocalCluster) -> Self {
        let at_end = |mut log: File| log.seek(SeekFrom::End(0)).ok().map(|_| log);
        Self {
            logs: cluster.hosts.iter().filter_map(|host| File::open(&host.log).ok().and_then(at_end)).collect(),
            reported: BTreeSet::new(),
        }
    }

    /// A warning for each origin that was refused for the first time.
    pub fn new_warnings(&mut self) -> Vec<String> {
        let mut new = Vec::new();
        self.logs.iter_mut().for_each(|log| drop(log.read_to_end(&mut new)));
        let new = String::from_utf8_lossy(&new);
        let origins = new.lines().filter_map(refused_origin_from_log_line);
        let warning = |origin| {
            format!(
                "warning: the hosts refuse the web page at {origin}. Open it under a domain of its project, or start again with \
                 TELEGRAFT_WEB_ALLOWED_ORIGINS={origin}"
            )
        };
        origins.filter(|origin| self.reported.insert((*origin).to_owned())).map(one_line).map(warning).collect()
    }
}

/// The origin in a line of a host's log that reports a refused web page. This reads text, because only the log tells of
/// it.
fn refused_origin_from_log_line(line: &str) -> Option<&str> {
    let (_, fields) = line.split_once(REFUSED_ORIGIN)?;
    fields.split('"').find(|part| part.contains("://"))
}
