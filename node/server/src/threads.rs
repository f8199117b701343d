//! The threads that serve connections, of clients and of other members, and the control thread for heartbeats.
//!
//! A connection stays on the thread to which it was first assigned, and there is no work stealing. With work stealing,
//! threads wake each other for work that one of them could do alone; with many mostly idle connections, that costs more
//! than the work itself.

use std::{
    io,
    net::SocketAddr,
    num::NonZeroUsize,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use futures::future::{OptionFuture, join_all};
use mizuya_session::{
    dispatcher::Scheduler,
    pulse::{BEAT, Pulse},
};
use mizuya_store::clock::Millis;
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    runtime::{Builder, Handle, Runtime},
    sync::{Semaphore, SemaphorePermit},
    task::JoinSet,
    time::{Instant, Sleep, sleep_until},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{engine::now, thread_cache};

/// By default there is one thread per this many bytes of entries, because the allocator caches free memory per thread.
const BYTES_PER_THREAD: u64 = 256 << 20;
/// With `--cpus`, a node has a thread for each CPU, as long as there are this many bytes of entries per thread.
const MIN_BYTES_PER_THREAD: u64 = 64 << 20;
/// A busy thread checks for new tasks from other threads after this many tasks of its own.
const GLOBAL_QUEUE_INTERVAL: u32 = 2;
/// A busy thread polls its sockets after this many tasks. It is low, because a task that sends large values can take a
/// millisecond.
const EVENT_INTERVAL: u32 = 8;
/// The listen backlog. When it overflows, a client's connect takes a second longer, because the SYN is retransmitted.
const BACKLOG: u32 = 4096;

/// Limits the accepted connections that wait for their thread to start serving them. Further connections stay in the
/// listen backlog, so that a burst of a thousand doesn't delay the open connections.
static ARRIVING: Semaphore = Semaphore::const_new(8);

/// A guard for one permit of `ARRIVING`. Unlike a `SemaphorePermit` it is zero-sized, so it doesn't enlarge the
/// connection's future for its whole lifetime.
struct Arriving;

impl Arriving {
    async fn new() -> Self {
        // It fails only if the semaphore is closed.
        let _ = ARRIVING.acquire().await.map(SemaphorePermit::forget);
        Self
    }
}

impl Drop for Arriving {
    fn drop(&mut self) {
        ARRIVING.add_permits(1);
    }
}

/// Listens at the first of these addresses that works.
pub(crate) fn listen_at(addresses: &[SocketAddr]) -> io::Result<TcpListener> {
    let none = Err(io::ErrorKind::AddrNotAvailable.into());
    addresses.iter().fold(none, |result, address| result.or_else(|_| listen(*address)))
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Returns the default number of connection threads for `max_bytes` of memory for entries. `cpus` is the value of
/// `--cpus`, if set.
pub(crate) fn default_count(max_bytes: u64, cpus: Option<NonZeroUsize>) -> usize {
    count_for(thread::available_parallelism().map_or(1, NonZeroUsize::get), max_bytes, cpus)
}

/// Returns how many CPUs `threads` threads can use, within the process's affinity and its container's CPU limit.
pub(crate) fn usable_cores(threads: usize) -> f64 {
    let cores = thread::available_parallelism().map_or(threads, |cores| threads.min(cores.get())) as f64;
    // `available_parallelism` rounds a limit such as `500m` to whole CPUs.
    let read = |file: &str| std::fs::read_to_string(format!("/sys/fs/cgroup/{file}")).unwrap_or_default();
    let limit = cpu_limit(&read("cpu.max"))
        .or_else(|| cpu_limit(&(read("cpu/cpu.cfs_quota_us") + &read("cpu/cpu.cfs_period_us"))));
    limit.map_or(cores, |limit| limit.min(threads as f64))
}

/// The CPUs that a cgroup's quota and period allow. Without a limit, the quota is `max` (version 2) or -1 (version 1).
fn cpu_limit(quota_and_period: &str) -> Option<f64> {
    let mut numbers = quota_and_period.split_whitespace().map(|number| number.parse::<u32>().ok().map(f64::from));
    Some(numbers.next()?? / numbers.next()??)
}

fn count_for(cores: usize, max_bytes: u64, cpus: Option<NonZeroUsize>) -> usize {
    let requested = cpus.map_or(1, NonZeroUsize::get).min((max_bytes / MIN_BYTES_PER_THREAD) as usize);
    requested.max((max_bytes / BYTES_PER_THREAD) as usize).clamp(1, cores)
}

/// The running threads. They end when this is dropped.
pub(crate) struct Threads {
    all: Vec<Thread>,
    control: Handle,
    compute: ComputePool,
    _stop: DropGuard,
}

/// A runtime of which only the blocking threads are used. They are few, because each keeps the memory it has freed.
struct ComputePool(Option<Runtime>);

impl ComputePool {
    fn new(connection_threads: usize) -> io::Result<Self> {
        // One more than there are slots for slow tasks, so that those can't hold up the short jobs.
        let threads = connection_threads.max(1) + 2;
        Builder::new_current_thread()
            .max_blocking_threads(threads)
            .thread_name("compute")
            .build()
            .map(|it| Self(Some(it)))
    }
}

impl Drop for ComputePool {
    /// Dropping the runtime itself would wait for its jobs, which Tokio forbids in a task.
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

struct Thread {
    handle: Handle,
    pulse: Arc<Pulse>,
    /// A task of [`Threads::run_on_each`] is pending on this thread.
    has_work: Arc<AtomicBool>,
    /// The last progress that [`Threads::longest_stall`] has seen, and how many calls have seen it again.
    stall: Mutex<(Progress, u32)>,
}

/// Changes as long as a thread finishes tasks.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Progress {
    /// Stands still on a busy thread, because the pulse waits behind all ready tasks.
    last_beat: Millis,
    /// Tokio adds to it after every [`EVENT_INTERVAL`] tasks.
    busy: Duration,
}

impl Thread {
    fn new(handle: Handle) -> Self {
        let pulse = start_pulse(&handle);
        Self { handle, pulse, has_work: Arc::default(), stall: Mutex::default() }
    }

    fn progress(&self) -> Progress {
        let metrics = self.handle.metrics();
        let busy = (0..metrics.num_workers()).map(|worker| metrics.worker_total_busy_duration(worker)).sum();
        Progress { last_beat: self.pulse.last_beat(), busy }
    }
}

impl Threads {
    /// Starts `count` threads for connections, and the control thread. With 0, the runtime of the caller does all their
    /// work.
    pub(crate) fn start(count: usize) -> io::Result<Self> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let compute = ComputePool::new(count)?;
        if count == 0 {
            let all = vec![Thread::new(Handle::current())];
            return Ok(Self { all, control: Handle::current(), compute, _stop: guard });
        }
        let start = |number| start_runtime(format!("connections-{number}"), stop.clone()).map(Thread::new);
        let all = (0..count).map(start).collect::<io::Result<_>>()?;
        Ok(Self { all, control: start_runtime("control".to_owned(), stop)?, compute, _stop: guard })
    }

    /// The thread for heartbeats, leases, votes and gossip. Its tasks must not wait for commands (rule T13, heartbeats
    /// first).
    pub(crate) fn control(&self) -> &Handle {
        &self.control
    }

    /// Returns the runtime whose blocking threads compute for tasks.
    pub(crate) fn compute(&self) -> Handle {
        self.compute.0.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone())
    }

    /// Returns the number of connection threads. It is at least 1, because the caller's runtime counts if it serves the
    /// connections.
    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn handles(&self) -> impl Iterator<Item = &Handle> {
        self.all.iter().map(|thread| &thread.handle)
    }

    /// Runs `work` on each connection thread, between two of its tasks, and waits until all are done. Skips a thread on
    /// which an earlier call's work is still pending.
    pub(crate) async fn run_on_each(&self, work: fn()) {
        let start = |Thread { handle, has_work, .. }: &Thread| {
            let has_work = has_work.clone();
            (!has_work.swap(true, Ordering::AcqRel)).then(|| {
                handle.spawn(async move {
                    work();
                    has_work.store(false, Ordering::Release);
                })
            })
        };
        join_all(self.all.iter().filter_map(start)).await;
    }

    /// Returns the highest number of consecutive calls between which a thread has made no progress, because a command
    /// doesn't end or waits for a lock. Counting calls instead of time keeps a pause of the whole process from looking
    /// like a hang.
    pub(crate) fn longest_stall(&self) -> u32 {
        let stall = |thread: &Thread| {
            let progress = thread.progress();
            let mut stall = thread.stall.lock();
            *stall = (progress, if stall.0 == progress { stall.1 + 1 } else { 0 });
            stall.1
        };
        self.all.iter().map(stall).max().unwrap_or_default()
    }

    /// Whether a thread is late, or has not caught up since, so that its sockets may have old input.
    pub(crate) fn has_backlog(&self, now: Millis) -> bool {
        self.all.iter().any(|thread| thread.pulse.recent_standstill(now).is_some())
    }

    /// Moves an accepted connection to the thread with the fewest tasks, and serves it there as one of `tasks`. Waits
    /// while too many other connections are being handed over.
    pub(crate) async fn serve<F: Future<Output = ()> + Send + 'static>(
        &self,
        tasks: &mut JoinSet<()>,
        stream: TcpStream,
        serve: impl FnOnce(TcpStream, Arc<Pulse>) -> F + Send + 'static,
    ) {
        let place = Arriving::new().await;
        let thread = self.least_busy_thread();
        let (stream, pulse) = (stream.into_std(), thread.pulse.clone());
        // Boxed, or the task would keep the space of the arguments for its whole life.
        let start: Box<dyn FnOnce() -> OptionFuture<F> + Send> = Box::new(move || {
            // Registers the socket with the thread that runs this.
            let failed = |error: &_| tracing::debug!(%error, "cannot move a connection to its thread");
            let stream = stream.and_then(TcpStream::from_std).inspect_err(failed).ok();
            OptionFuture::from(stream.map(|stream| serve(stream, pulse)))
        });
        let served = async {
            drop(place);
            start().await;
        };
        tasks.spawn_on(served, &thread.handle);
    }

    /// The thread with the fewest tasks.
    pub(crate) fn least_busy(&self) -> &Handle {
        &self.least_busy_thread().handle
    }

    fn least_busy_thread(&self) -> &Thread {
        let fewest = self.all.iter().min_by_key(|thread| thread.handle.metrics().num_alive_tasks());
        fewest.unwrap_or_else(|| unreachable!("there is always one thread"))
    }
}

/// Starts a thread with a runtime of its own, which runs until `stop`.
fn start_runtime(name: String, stop: CancellationToken) -> io::Result<Handle> {
    let (started, handle) = mpsc::sync_channel(1);
    // Built on the thread that drops it, as Tokio requires.
    let build = || {
        Builder::new_current_thread()
            .global_queue_interval(GLOBAL_QUEUE_INTERVAL)
            .event_interval(EVENT_INTERVAL)
            .enable_all()
            .build()
    };
    let serve = move || match build() {
        Ok(runtime) => {
            let _ = started.send(Ok(runtime.handle().clone()));
            thread_cache::enable();
            runtime.block_on(stop.cancelled());
        }
        Err(error) => drop(started.send(Err(error))),
    };
    thread::Builder::new().name(name).spawn(serve)?;
    handle.recv().map_err(|_| io::Error::other("the thread ended before it was ready"))?
}

impl Scheduler for Threads {
    fn thread_count(&self) -> usize {
        self.count()
    }

    async fn yield_now(&self) {
        tokio::task::yield_now().await;
    }

    async fn until_woken_tasks_ran(&self) {
        let markers: Vec<_> = self.all.iter().map(|thread| thread.handle.spawn(async {})).collect();
        // A marker fails only if its thread is ending.
        join_all(markers).await;
    }
}

/// Sleeps until the next multiple of `period`. So the periodic tasks of a thread share their wakeups, which cost an
/// idle node more than their work.
pub(crate) fn until_next(period: Duration) -> Sleep {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    let periods = START.elapsed().as_nanos() / period.as_nanos() + 1;
    sleep_until(*START + Duration::from_nanos_u128(periods * period.as_nanos()))
}

/// Returns a pulse that beats on this runtime until it is dropped.
pub(crate) fn start_pulse(runtime: &Handle) -> Arc<Pulse> {
    let pulse = Arc::new(Pulse::new(now()));
    let beating = Arc::downgrade(&pulse);
    runtime.spawn(async move {
        while beating.upgrade().inspect(|pulse| pulse.beat(now())).is_some() {
            until_next(BEAT).await;
        }
    });
    pulse
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, sync::atomic::AtomicU32, time::Duration};

    use tokio::{sync::oneshot, time::timeout};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    fn name() -> String {
        thread::current().name().unwrap_or_default().to_owned()
    }

    /// Opens connections that stay open, and counts them by thread name.
    async fn connect(threads: &Threads, connections: usize) -> (BTreeMap<String, usize>, Vec<oneshot::Receiver<()>>) {
        let mut names = BTreeMap::new();
        let mut ends = Vec::new();
        for _ in 0..connections {
            let (named, thread_name) = oneshot::channel();
            let (held, end) = oneshot::channel();
            threads.least_busy().spawn(async move {
                named.send(name()).unwrap();
                std::future::pending::<()>().await;
                drop(held);
            });
            *names.entry(timeout(LIMIT, thread_name).await.unwrap().unwrap()).or_default() += 1;
            ends.push(end);
        }
        (names, ends)
    }

    #[test]
    fn a_cpu_limit_may_be_a_fraction() {
        let limits = ["25000 100000\n", "150000\n100000\n", "max 100000\n", "-1\n100000\n", ""].map(cpu_limit);
        assert_eq!(limits, [Some(0.25), Some(1.5), None, None, None]);
    }

    #[tokio::test]
    async fn connections_are_spread_over_the_threads_and_end_with_them() {
        let threads = Threads::start(3).unwrap();
        let (names, ends) = connect(&threads, 6).await;
        assert_eq!(names, (0..3).map(|number| (format!("connections-{number}"), 2)).collect());
        drop(threads);
        for end in ends {
            assert!(timeout(LIMIT, end).await.unwrap().is_err());
        }
    }

    #[tokio::test]
    async fn work_has_run_on_each_thread_when_the_wait_ends() {
        static TURNS: AtomicU32 = AtomicU32::new(0);
        fn work() {
            let number: u32 = name().rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or(8);
            TURNS.fetch_add(1 << number, Ordering::Relaxed);
        }
        timeout(LIMIT, Threads::start(3).unwrap().run_on_each(work)).await.unwrap();
        assert_eq!(TURNS.load(Ordering::Relaxed), 0b111);
    }

    /// Blocks the thread, and returns once it is blocked. A message on the returned channel unblocks it.
    async fn hang(thread: &Thread) -> mpsc::Sender<()> {
        let (started, has_started) = oneshot::channel();
        let (go, wait) = mpsc::channel();
        thread.handle.spawn(async move {
            started.send(()).unwrap();
            wait.recv().unwrap();
        });
        timeout(LIMIT, has_started).await.unwrap().unwrap();
        go
    }

    #[tokio::test]
    async fn a_busy_thread_gets_the_same_work_only_once() {
        static TURNS: AtomicU32 = AtomicU32::new(0);
        let threads = Threads::start(2).unwrap();
        let go = hang(&threads.all[0]).await;
        for _ in 0..3 {
            let each = threads.run_on_each(|| {
                TURNS.fetch_add(1, Ordering::Relaxed);
            });
            let _ = timeout(Duration::from_millis(1), each).await;
        }
        go.send(()).unwrap();
        timeout(LIMIT, threads.until_woken_tasks_ran()).await.unwrap();
        // The other thread may still have been busy with the first call when the next one came.
        assert!((2..=4).contains(&TURNS.load(Ordering::Relaxed)));
    }

    #[tokio::test]
    async fn a_thread_that_hangs_is_noticed_and_one_that_goes_on_is_forgotten() {
        let threads = Threads::start(2).unwrap();
        let go = hang(&threads.all[1]).await;
        let beats = async |thread: &Thread| {
            let before = thread.pulse.last_beat();
            while thread.pulse.last_beat() == before {
                tokio::time::sleep(BEAT).await;
            }
        };
        for calls in 0..5 {
            assert_eq!(threads.longest_stall(), calls);
            timeout(LIMIT, beats(&threads.all[0])).await.unwrap();
        }
        go.send(()).unwrap();
        timeout(LIMIT, beats(&threads.all[1])).await.unwrap();
        assert_eq!(threads.longest_stall(), 0);
    }

    #[tokio::test]
    async fn a_thread_that_works_through_a_long_queue_does_not_hang() {
        let threads = Threads::start(1).unwrap();
        let (step, steps) = mpsc::channel();
        let steps = Arc::new(Mutex::new(steps));
        let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
        // Spawned from the thread itself, so that the pulse's timer queues behind them.
        threads.all[0].handle.spawn(async move {
            for _ in 0..10 * EVENT_INTERVAL {
                let (started, steps) = (started.clone(), steps.clone());
                tokio::spawn(async move {
                    started.send(()).unwrap();
                    let _ = steps.lock().recv();
                });
            }
        });
        timeout(LIMIT, starts.recv()).await.unwrap();
        for _ in 0..5 {
            assert_eq!(threads.longest_stall(), 0);
            for _ in 0..EVENT_INTERVAL {
                step.send(()).unwrap();
                timeout(LIMIT, starts.recv()).await.unwrap();
            }
        }
    }

    #[test]
    fn threads_follow_the_given_cpus_as_far_as_cores_and_memory_allow() {
        for (cores, max_mib, cpus, expected) in [
            (1, 4096, 4, 1),
            (16, 0, 0, 1),
            (16, 358, 0, 1),
            (16, 512, 0, 2),
            (16, 1 << 20, 0, 16),
            (16, 358, 4, 4),
            (2, 358, 4, 2),
            (16, 160, 8, 2),
            (16, 32, 8, 1),
            (16, 2048, 2, 8),
        ] {
            assert_eq!(count_for(cores, max_mib << 20, NonZeroUsize::new(cpus)), expected, "{cores} {max_mib} {cpus}");
        }
    }

    #[tokio::test]
    async fn without_threads_the_callers_runtime_serves() {
        let (names, _ends) = connect(&Threads::start(0).unwrap(), 2).await;
        assert_eq!(names, [(name(), 2)].into());
        let (names, _ends) = connect(&Threads::start(1).unwrap(), 2).await;
        assert_eq!(names, [("connections-0".to_owned(), 2)].into());
    }
}
