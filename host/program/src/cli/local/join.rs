//! Adds hosts to a local cluster: the first ones, and one that joins while it runs.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

use telegraft::settings::Settings;

use super::{Failure, LocalCluster, LocalHost, Ports, write_config};

impl LocalCluster {
    /// Starts another host, with the settings of the first one, which it asks to admit it.
    ///
    /// # Errors
    ///
    /// Fails if its file cannot be written, or if it cannot be started.
    pub fn add_host(&mut self, ports: Ports) -> Result<(), Failure> {
        let Some(first) = self.hosts.first() else { return Ok(()) };
        let folder = first.config.ancestors().nth(2).unwrap_or(&first.config);
        let join = vec![first.settings.peer_listen.to_string()];
        let settings = Settings { join, hosts: Vec::new(), ..first.settings.clone() };
        let host = LocalHost::create(folder, self.hosts.len() as u64 + 1, ports, settings)?;
        self.hosts.push(host);
        self.start()
    }
}

impl LocalHost {
    /// Writes the settings of a host to its own folder in that of the cluster. It gets its id, its data folder and its ports here.
    pub(super) fn create(folder: &Path, id: u64, ports: Ports, base: Settings) -> Result<Self, Failure> {
        let own = folder.join(format!("host-{id}"));
        let listen = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let settings = Settings {
            host_id: id,
            data_dir: own.join("data"),
            client_listen: listen(ports.client),
            peer_listen: listen(ports.peer),
            http_listen: listen(ports.http),
            ..base
        };
        let (config, log) = (own.join("host.toml"), own.join("host.log"));
        write_config(&own, &config, &settings)
            .map_err(|error| Failure::usage(format!("cannot write {}: {error}", config.display())))?;
        std::fs::create_dir_all(&settings.data_dir)
            .map_err(|error| Failure::usage(format!("cannot create {}: {error}", settings.data_dir.display())))?;
        Ok(Self { id, settings, config, log, child: None })
    }
}
