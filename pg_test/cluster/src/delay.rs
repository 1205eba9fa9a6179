//! Delays packets, so that they arrive in another order than they were sent. The kernel hands each packet to this
//! process (NFQUEUE) and holds it until it is told to let it pass. netem would do the same, but many kernels lack
//! that module.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use nfq::{Message, Queue, Verdict};

use crate::need::{Need, expect_declared};
use crate::netns::enter_namespace;
use crate::random::Random;
use crate::run::run;

/// Number of packets that are held at a time. The kernel drops further ones.
const HELD: u32 = 10_000;
/// Bytes of each packet that the kernel copies. Their content does not matter.
const SHOWN: u16 = 64;
/// How often the thread looks for packets whose delay is over.
const LOOK: Duration = Duration::from_millis(1);

/// Delays the packets that arrive in a network namespace.
#[derive(Debug)]
pub struct Delay {
    namespace: String,
    /// Packets from this address are not delayed.
    spared: String,
    /// The kernel's number of the queue.
    queue: u16,
    stop: mpsc::Sender<()>,
    holder: JoinHandle<Result<()>>,
}

impl Delay {
    /// Delays each packet by a random time within `limits`, unless it comes from `spared`.
    pub fn start(
        namespace: &str,
        spared: &str,
        limits: RangeInclusive<Duration>,
        seed: u64,
    ) -> Result<Delay> {
        expect_declared(&Need::PacketQueue)?;
        static STARTED: AtomicU16 = AtomicU16::new(0);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let name = namespace.to_owned();
        let (stop, stopped) = mpsc::channel();
        let (ready, is_ready) = mpsc::channel();
        let holder = thread::spawn(move || {
            let queue = open(&name, number)?;
            ready.send(()).ok();
            hold(queue, &limits, Random::new(seed), &stopped)
        });
        if is_ready.recv().is_err() {
            return Err(ended(holder).err().unwrap_or_else(|| anyhow!("packets are not delayed")));
        }
        let (namespace, spared) = (namespace.to_owned(), spared.to_owned());
        let delay = Delay { namespace, spared, queue: number, stop, holder };
        delay.rule("-I")?;
        Ok(delay)
    }

    /// Ends the delay, and lets all packets pass that are held.
    pub fn stop(self) -> Result<()> {
        self.rule("-D")?;
        self.stop.send(()).ok();
        ended(self.holder)
    }

    fn rule(&self, change: &str) -> Result<()> {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace, "iptables", "-w", change, "INPUT", "-i", "eth0"]);
        command.args(["!", "-s", &self.spared, "-j", "NFQUEUE", "--queue-num", &self.queue.to_string()]);
        run(&mut command).context("could not hand packets over").map(drop)
    }
}

fn ended(holder: JoinHandle<Result<()>>) -> Result<()> {
    holder.join().map_err(|_| anyhow!("the thread that delays packets panicked"))?
}

fn open(namespace: &str, number: u16) -> Result<Queue> {
    enter_namespace(namespace)?;
    let mut queue = Queue::open()?;
    queue.bind(number)?;
    queue.set_copy_range(number, SHOWN)?;
    queue.set_queue_max_len(number, HELD)?;
    queue.set_nonblocking(true);
    Ok(queue)
}

/// Holds and releases packets until it is told to stop. Then it releases all of them at once.
fn hold(
    mut queue: Queue,
    limits: &RangeInclusive<Duration>,
    mut random: Random,
    stopped: &Receiver<()>,
) -> Result<()> {
    let between = u64::try_from((*limits.end() - *limits.start()).as_micros())?;
    let mut held: BTreeMap<(Instant, u64), Message> = BTreeMap::new();
    let mut number = 0;
    loop {
        let stops = stopped.recv_timeout(LOOK) != Err(RecvTimeoutError::Timeout);
        let now = Instant::now();
        while let Some(packet) = next(&mut queue)? {
            number += 1;
            let delay = *limits.start() + Duration::from_micros(random.below(between + 1));
            held.insert((now + delay, number), packet);
        }
        while let Some(entry) = held.first_entry().filter(|entry| stops || entry.key().0 <= now) {
            queue.verdict(entry.remove()).context("could not let a packet go on")?;
        }
        if stops {
            return Ok(());
        }
    }
}

fn next(queue: &mut Queue) -> Result<Option<Message>> {
    match queue.recv() {
        Ok(mut packet) => {
            packet.set_verdict(Verdict::Accept);
            Ok(Some(packet))
        }
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error).context("could not take a packet over"),
    }
}
