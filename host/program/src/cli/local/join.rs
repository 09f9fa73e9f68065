//! A host that joins a local cluster while it runs.

use std::net::{Ipv4Addr, SocketAddr};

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
        let id = self.hosts.len() as u64 + 1;
        let own = first.config.parent().unwrap_or(&first.config).with_file_name(format!("host-{id}"));
        let listen = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let settings = Settings {
            host_id: id,
            data_dir: own.join("data"),
            client_listen: listen(ports.client),
            peer_listen: listen(ports.peer),
            http_listen: listen(ports.http),
            join: vec![first.settings.peer_listen.to_string()],
            hosts: Vec::new(),
            ..first.settings.clone()
        };
        let (config, log) = (own.join("host.toml"), own.join("host.log"));
        write_config(&own, &config, &settings)
            .map_err(|error| Failure::usage(format!("cannot write {}: {error}", config.display())))?;
        self.hosts.push(LocalHost { id, settings, config, log, child: None });
        self.start()
    }
}
