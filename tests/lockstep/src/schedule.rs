//! Decides which thread runs next, and owns the simulated clock and the random numbers. It is plain data, valid when it
//! is all zeros, so that processes can share it.

use fastrand::Rng;

/// Maximum number of threads of all processes at one time.
pub const THREADS_MAX: usize = 1_024;
/// Maximum number of processes at one time.
pub const PROCESSES_MAX: usize = 64;
/// The longest simulated time that a turn takes, in nanoseconds.
const TURN_NS_MAX: u64 = 10_000;

/// What a thread waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Only its next turn.
    Turn,
    /// Only its deadline.
    Time,
    /// A [`Schedule::wake`] of this address in its process.
    Address(usize),
    /// A [`Schedule::stir`] of its process, after which it looks for itself.
    Input,
}

#[derive(Clone, Copy, Default)]
struct Thread {
    is_used: bool,
    process: usize,
    /// The address that it waits for, or 0.
    address: usize,
    waits_for_input: bool,
    /// From when on it can run.
    due_ns: u64,
    was_woken: bool,
}

/// A process of the run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Process {
    /// Its id in the system; 0 for a free place.
    pub pid: i32,
    /// The id of the process that has started it.
    pub parent: i32,
    /// Whether none of its threads gets a turn.
    pub is_paused: bool,
    /// A signal that its next thread to run must raise, or 0.
    pub signal: i32,
}

/// The state of a run. Threads and processes are known by their places in it.
#[repr(C)]
pub struct Schedule {
    // `Run::progress` reads the first three fields.
    turns: u64,
    digest: u64,
    now_ns: u64,
    random: u64,
    /// The thread that has the turn.
    running: usize,
    /// The thread that starts a process, and waits until that has added itself.
    pub starting: usize,
    /// No thread has this place or a later one.
    threads_end: usize,
    threads: [Thread; THREADS_MAX],
    /// The processes.
    pub processes: [Process; PROCESSES_MAX],
}

impl Schedule {
    /// A run with one process, whose only thread has the place 0 and the turn.
    #[must_use]
    pub fn new(seed: u64, pid: i32) -> Self {
        let threads = [Thread::default(); THREADS_MAX];
        let processes = [Process::default(); PROCESSES_MAX];
        let turns = 0;
        let digest = 0;
        let now_ns = 0;
        let running = 0;
        let starting = 0;
        let threads_end = 0;
        let mut new = Self { turns, digest, now_ns, random: seed, running, starting, threads_end, threads, processes };
        new.add_process(pid, 0);
        new
    }

    /// The simulated time, in nanoseconds.
    #[must_use]
    pub fn now_ns(&self) -> u64 {
        self.now_ns
    }

    /// Lets time pass within a turn.
    pub fn spend(&mut self, ns: u64) {
        self.now_ns += ns;
    }

    /// Draws from the run's random numbers.
    pub fn draw<T>(&mut self, draw: impl FnOnce(&mut Rng) -> T) -> T {
        let mut rng = Rng::with_seed(self.random);
        let drawn = draw(&mut rng);
        self.random = rng.get_seed();
        drawn
    }

    /// The place of the process whose thread has the turn.
    #[must_use]
    pub fn running_process(&self) -> usize {
        self.threads[self.running].process
    }

    /// The place of the process with this id.
    #[must_use]
    pub fn process_of(&self, pid: i32) -> Option<usize> {
        self.processes.iter().position(|process| pid > 0 && process.pid == pid)
    }

    /// Adds a process, and returns the place of its first thread. `None` if there are too many.
    pub fn add_process(&mut self, pid: i32, parent: i32) -> Option<usize> {
        let place = self.processes.iter().position(|process| process.pid == 0)?;
        self.processes[place] = Process { pid, parent, ..Process::default() };
        self.add_thread(place)
    }

    /// Adds a thread that can run. `None` if there are too many.
    pub fn add_thread(&mut self, process: usize) -> Option<usize> {
        let place = self.threads.iter().position(|thread| !thread.is_used)?;
        self.threads[place] = Thread { is_used: true, process, ..Thread::default() };
        self.threads_end = self.threads_end.max(place + 1);
        Some(place)
    }

    /// Removes a thread.
    pub fn remove_thread(&mut self, place: usize) {
        self.threads[place].is_used = false;
    }

    /// Removes a process that has ended. Its sockets are closed, which any other process may notice.
    pub fn remove_process(&mut self, process: usize) {
        self.threads_of(process).for_each(|thread| thread.is_used = false);
        self.processes[process] = Process::default();
        (0..PROCESSES_MAX).for_each(|other| self.stir(other));
    }

    /// Has a process raise a signal. One of its threads wakes for that, as if for no reason.
    pub fn signal(&mut self, process: usize, signal: i32) {
        self.processes[process].signal = signal;
        self.threads_of(process).take(1).for_each(Thread::wake);
    }

    /// Makes the running thread wait, at most until `deadline_ns`. [`Self::next_turn`] must follow.
    pub fn wait(&mut self, wait: Wait, deadline_ns: Option<u64>) {
        let thread = &mut self.threads[self.running];
        thread.address = if let Wait::Address(address) = wait { address } else { 0 };
        thread.waits_for_input = wait == Wait::Input;
        thread.due_ns = if wait == Wait::Turn { 0 } else { deadline_ns.unwrap_or(u64::MAX) };
        thread.was_woken = false;
    }

    /// Whether the running thread's wait has ended before its deadline.
    #[must_use]
    pub fn was_woken(&self) -> bool {
        self.threads[self.running].was_woken
    }

    /// Wakes at most `most` threads of the running process that wait for an address, and returns their number.
    pub fn wake(&mut self, address: usize, most: usize) -> usize {
        let waiting = self.threads_of(self.running_process()).filter(|thread| thread.address == address);
        waiting.take(most).map(Thread::wake).count()
    }

    /// Wakes the threads of a process that wait for input, because there may be some.
    pub fn stir(&mut self, process: usize) {
        self.threads_of(process).filter(|thread| thread.waits_for_input).for_each(Thread::wake);
    }

    /// Gives the turn to a random one of the threads that can run soonest, and returns its place. `None` if all wait
    /// forever.
    pub fn next_turn(&mut self) -> Option<usize> {
        let mut soonest = u64::MAX;
        let mut count = 0;
        for (_, due_ns) in self.due() {
            if due_ns < soonest {
                (soonest, count) = (due_ns, 0);
            }
            count += usize::from(due_ns == soonest);
        }
        if soonest == u64::MAX {
            return None;
        }
        let (chosen, takes_ns) = self.draw(|rng| (rng.usize(..count), rng.u64(..TURN_NS_MAX)));
        let (place, _) = self.due().filter(|(_, due_ns)| *due_ns == soonest).nth(chosen)?;
        (self.running, self.now_ns, self.turns) = (place, soonest + takes_ns, self.turns + 1);
        self.digest = Rng::with_seed(self.digest ^ self.now_ns ^ ((place as u64) << 48)).u64(..);
        let thread = &mut self.threads[place];
        (thread.address, thread.waits_for_input) = (0, false);
        Some(place)
    }

    /// The threads that are not paused, each with the time at which it can run.
    fn due(&self) -> impl Iterator<Item = (usize, u64)> {
        let threads = self.threads[..self.threads_end].iter().enumerate();
        let live = threads.filter(|(_, thread)| thread.is_used && !self.processes[thread.process].is_paused);
        live.map(|(place, thread)| (place, thread.due_ns.max(self.now_ns)))
    }

    fn threads_of(&mut self, process: usize) -> impl Iterator<Item = &mut Thread> {
        self.threads[..self.threads_end].iter_mut().filter(move |thread| thread.is_used && thread.process == process)
    }
}

impl Thread {
    fn wake(&mut self) {
        (self.address, self.waits_for_input, self.due_ns, self.was_woken) = (0, false, 0, true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn the_clock_jumps_only_when_no_thread_can_run() {
        let mut schedule = Schedule::new(1, 100);
        let other = schedule.add_thread(0).unwrap();
        schedule.wait(Wait::Address(8), Some(60 * SECOND));
        assert_eq!(schedule.next_turn(), Some(other));
        assert!(schedule.now_ns() < SECOND);
        schedule.wait(Wait::Input, None);
        assert_eq!(schedule.next_turn(), Some(0));
        assert!(schedule.now_ns() >= 60 * SECOND && !schedule.was_woken());
        schedule.wait(Wait::Address(8), None);
        assert_eq!(schedule.next_turn(), None);
    }

    #[test]
    fn an_address_belongs_to_one_process_and_a_paused_one_gets_no_turn() {
        let mut schedule = Schedule::new(1, 100);
        let child = schedule.add_process(101, 100).unwrap();
        schedule.wait(Wait::Address(8), Some(SECOND));
        assert_eq!(schedule.next_turn(), Some(child));
        assert_eq!(schedule.wake(8, 1), 0);
        schedule.wait(Wait::Turn, None);
        schedule.processes[1].is_paused = true;
        assert_eq!(schedule.next_turn(), Some(0));
    }

    #[test]
    fn the_seed_decides_the_order() {
        let order = |seed| {
            let mut schedule = Schedule::new(seed, 100);
            (0..4).for_each(|_| assert!(schedule.add_thread(0).is_some()));
            (0..50).map(|_| schedule.next_turn()).collect::<Vec<_>>()
        };
        assert_eq!(order(7), order(7));
        assert_ne!(order(7), order(8));
    }
}
