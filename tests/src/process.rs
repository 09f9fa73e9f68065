//! Child processes that never outlive this process: the kernel kills them when it ends, even by
//! SIGKILL.

use std::{
    cell::RefCell,
    env, io,
    process::{Child, Command},
    sync::{
        OnceLock,
        mpsc::{Sender, channel},
    },
    thread,
};

thread_local! {
    /// The variables that [`set_variable`] has set.
    static VARIABLES: RefCell<Vec<(&'static str, String)>> = const { RefCell::new(Vec::new()) };
}

/// Sets an environment variable of all hosts and commands that this thread, and so this test, starts from now on.
pub fn set_variable(name: &'static str, value: impl Into<String>) {
    VARIABLES.with_borrow_mut(|variables| variables.push((name, value.into())));
}

/// Gives a command the environment for a test: without the variables of this process that could change the settings
/// under test, and with those of [`set_variable`].
pub fn prepare(command: &mut Command) {
    let changes = |name: &str| name.starts_with("TELEGRAFT_") || name.starts_with("AWS_");
    for (name, _) in env::vars_os().filter(|(name, _)| changes(&name.to_string_lossy())) {
        command.env_remove(name);
    }
    command.envs(VARIABLES.with_borrow(Vec::clone));
}

type SpawnRequest = (Command, Sender<io::Result<Child>>);

/// Starts a child that is killed when this process ends.
///
/// The kernel watches the *thread* that created the child, so all children are created by one
/// thread that lives as long as the process; a test's own thread ends with its test.
///
/// # Errors
///
/// Those of [`Command::spawn`].
pub fn spawn(command: Command) -> io::Result<Child> {
    static SPAWNER: OnceLock<Sender<SpawnRequest>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (requests, inbox) = channel::<SpawnRequest>();
        thread::spawn(move || {
            for (command, reply) in inbox {
                // The caller waits for the reply. If it is gone, dropping the child does no harm, because the child
                // dies with this process.
                let _ = reply.send(spawn_here(command));
            }
        });
        requests
    });
    let (reply, answer) = channel();
    let gone = |_| io::Error::other("the thread that starts processes has ended");
    spawner.send((command, reply)).map_err(|_| io::Error::other("the thread that starts processes has ended"))?;
    answer.recv().map_err(gone)?
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the death signal can be set only between fork and exec")]
fn spawn_here(mut command: Command) -> io::Result<Child> {
    use nix::{
        sys::{prctl::set_pdeathsig, signal::Signal},
        unistd::{getpid, getppid},
    };
    use std::os::unix::process::CommandExt;

    let parent = getpid();
    let die_with_parent = move || {
        set_pdeathsig(Signal::SIGKILL)?;
        // The parent may have died before the call above. Then the signal would never be sent.
        if getppid() != parent {
            return Err(io::Error::from(io::ErrorKind::Interrupted));
        }
        Ok(())
    };
    // SAFETY: the closure runs in the forked child before exec and makes only async-signal-safe system calls (prctl,
    // getppid); it takes no lock and allocates nothing.
    unsafe { command.pre_exec(die_with_parent) };
    command.spawn()
}

#[cfg(not(target_os = "linux"))]
fn spawn_here(mut command: Command) -> io::Result<Child> {
    command.spawn()
}
