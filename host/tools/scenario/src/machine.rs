//! One machine of a cluster: a Raft group in a world of its own, on the same hosts as the others. Owns which modules it
//! has had.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde_json::Value;
use telegraft_machine::Read;
use telegraft_proto::internal::{Activate, Call, Caller, ChangeSettings, Setting, caller::Kind, command::Body};
use telegraft_sim::{
    clients::{ModuleRead, upload},
    judge::Violation,
    machine::{MachineDisk, wasm::WasmDisk},
    settings::Settings,
    world::World,
};

use crate::{
    client::{AcknowledgedWrite, ClientRequest},
    event::Host,
    failure::Failure,
    service::{Method, Module},
};

/// The number of the machine with the module under test, and its usual name.
pub(crate) const FIRST: usize = 0;
pub(crate) const MAIN: &str = "main";
/// Size of a module's chunk in one log entry, in bytes; the same as on real hosts.
const CHUNK_BYTES: usize = 256 << 10;

/// A machine as a test declares it.
#[derive(Clone, Debug)]
pub(crate) struct MachineSpec {
    pub name: String,
    pub module: Module,
    pub settings: BTreeMap<String, String>,
    /// Its roles in the machines that it calls.
    pub roles: BTreeSet<String>,
    /// The entries that upload its files.
    pub uploads: Vec<Body>,
}

impl MachineSpec {
    /// A machine without settings, roles and files.
    pub fn new(name: &str, module: Module) -> Self {
        MachineSpec {
            name: name.to_owned(),
            module,
            settings: BTreeMap::new(),
            roles: BTreeSet::new(),
            uploads: Vec::new(),
        }
    }

    /// The write that gives the machine its settings, if it has any.
    pub fn settings_entry(&self) -> Option<Body> {
        let set: Vec<_> = self.settings.clone().into_iter().map(|(name, value)| Setting { name, value }).collect();
        (!set.is_empty()).then(|| Body::ChangeSettings(ChangeSettings { set, unset: Vec::new() }))
    }
}

/// A running machine.
pub(crate) struct Machine {
    pub name: String,
    /// Begins the lines and the messages about it; empty if it is the only machine.
    pub prefix: String,
    /// What the machines that it calls see of it.
    pub caller: Caller,
    pub world: World,
    pub acknowledged: Vec<AcknowledgedWrite>,
    /// The leader that the story has last named.
    pub leader: Option<u64>,
    /// The reads that are checked as live ones.
    pub live: Vec<Read>,
    reuse: bool,
    /// The modules that were active before, the newest last.
    modules: Vec<Module>,
    uploaded: BTreeSet<[u8; 32]>,
}

impl Machine {
    /// Creates the machine with this number among `all`, whose nodes are about to start. It has no module yet.
    pub fn open(all: &[MachineSpec], number: usize, seed: u64, hosts: u64, reuse: bool) -> Result<Self, Failure> {
        let MachineSpec { name, roles, .. } = &all[number];
        let disk = || -> anyhow::Result<Box<dyn MachineDisk>> { Ok(Box::new(WasmDisk::new()?)) };
        let settings = Settings::for_hosts(seed ^ ((number as u64) << 56), hosts);
        let principal = format!("machine:{name}");
        let roles = roles.iter().cloned().collect();
        Ok(Machine {
            name: name.clone(),
            prefix: if all.len() > 1 { format!("{name}: ") } else { String::new() },
            caller: Caller { principal, kind: Kind::Anonymous.into(), roles, ..Caller::default() },
            world: World::open(settings, &disk, /* keep_lines */ false).map_err(Failure::unable)?,
            acknowledged: Vec::new(),
            leader: None,
            live: Vec::new(),
            reuse,
            modules: Vec::new(),
            uploaded: BTreeSet::new(),
        })
    }

    /// The failure for a rule that is violated in this machine.
    pub fn violation_failure(&self, Violation { checker, what }: Violation) -> Failure {
        Failure::Broken(Violation { checker, what: format!("{}{what}", self.prefix) })
    }

    /// The operator's writes that upload and activate a module, in order, with their descriptions.
    pub fn installation(&mut self, module: &Module) -> VecDeque<(String, Body)> {
        let mut bodies = VecDeque::new();
        if self.uploaded.insert(module.digest.0) {
            let parts = upload(&module.bytes, CHUNK_BYTES);
            let of = parts.len();
            let words = |part| format!("uploads {}, chunk {part} of {of}", module.label());
            bodies.extend(parts.into_iter().zip(1..).map(|(body, part)| (words(part), body)));
        }
        let digest = bytes::Bytes::copy_from_slice(&module.digest.0);
        let activate = Activate { digest, reuse: self.reuse, limits_grow: true, ..Activate::default() };
        bodies.push_back((format!("activates {}", module.label()), Body::Activate(activate)));
        bodies
    }

    /// Records that the module is now active.
    pub fn record_activation(&mut self, module: &Module) {
        self.modules.push(module.clone());
    }

    /// Has a read checked as a live one.
    pub fn keep_live(&mut self, ask: &ClientRequest) {
        let (ClientRequest::Local(_, call) | ClientRequest::Linearizable(call)) = ask else { return };
        let ModuleRead { method, payload, caller } = ModuleRead::clone(call);
        let read = Read { method, payload, caller };
        if !self.live.contains(&read) {
            self.live.push(read);
        }
    }

    /// The method with this name, of the newest module that has one. The failure lists the methods.
    pub fn find_method(&self, name: &str) -> Result<&Method, Failure> {
        self.newest_method(name).ok_or_else(|| {
            let listing = self.modules.last().map(Module::describe_methods).unwrap_or_default();
            Failure::bad_call(format!("the module does not have exactly one method {name:?}; {listing}"))
        })
    }

    /// Whether this is the name of a method without any stream.
    pub fn has_unary_method(&self, name: &str) -> bool {
        self.newest_method(name).is_some_and(|method| !method.streams_requests && !method.streams_replies)
    }

    fn newest_method(&self, name: &str) -> Option<&Method> {
        self.modules.iter().rev().find_map(|module| module.method(name))
    }

    /// Encodes a request for the newest module that has a method with this name. The method decides whether it is a
    /// write or a linearizable read. With `local`, it is a read of that host's state.
    pub fn prepare_request(
        &self,
        name: &str,
        request: &Value,
        caller: Option<Caller>,
        local: Option<Host>,
    ) -> Result<(Method, ClientRequest), Failure> {
        let method = self.find_method(name)?;
        if method.runs_in_steps() {
            let advice = "open it in a scenario's file, by a call with as";
            return Err(Failure::bad_call(format!("{} has a stream: {advice}", method.name)));
        }
        let payload = method.encode(request)?;
        let caller = if method.answers_route() {
            Some(Caller { route: Some(Default::default()), ..caller.unwrap_or_default() })
        } else {
            caller
        };
        let ask = match local {
            Some(_) if !method.query => {
                return Err(Failure::bad_call(format!("{} is a write: use a call, not a read", method.name)));
            }
            Some(host) if !method.is_linearizable => {
                ClientRequest::Local(host, Box::new(ModuleRead { method: method.name.clone(), payload, caller }))
            }
            _ if method.query => {
                ClientRequest::Linearizable(Box::new(ModuleRead { method: method.name.clone(), payload, caller }))
            }
            _ => {
                let call = Call { method: method.name.clone(), payload };
                ClientRequest::Write(method.name.clone(), Body::Call(call), caller.map(Box::new))
            }
        };
        Ok((method.clone(), ask))
    }
}
