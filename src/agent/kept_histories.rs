//! Restores deleted timeline history files. They are the oldest files in `pg_wal`, so a job that frees disk space removes them first. A
//! running server does not notice, but can then neither be followed across a promotion nor be rewound.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::{fs, iter};

use biha_core::Timeline;

use crate::pg::wal::wal_page;
use crate::wal::{history, history_copy};

/// The number of recent timelines whose files are kept. Each file repeats its ancestors, so all files could take much memory.
const TIMELINES: Timeline = 256;

/// The files up to this server's timeline, which never change while the server runs. Newer files may be removed on purpose.
#[derive(Default)]
pub struct KeptHistories(BTreeMap<Timeline, Vec<u8>>);

impl KeptHistories {
    pub fn restore(&mut self) -> io::Result<()> {
        let Some(own) = wal_page::end_of_wal().map(|end| end.timeline) else { return Ok(()) };
        let first = own.saturating_sub(TIMELINES).max(2);
        self.0.retain(|timeline, _| *timeline >= first);
        for (timeline, path) in iter::zip(first..=own, (first..).map(history::path)) {
            match self.0.get(&timeline) {
                Some(content)
                    if fs::metadata(&path).is_ok_and(|file| file.len() > 0 || content.is_empty()) => {}
                Some(content) => {
                    biha_io::durable_write(path.as_ref(), content)?;
                    pgrx::warning!("restored file \"{path}\", which had been removed");
                }
                None => match fs::read(&path) {
                    Ok(content) if history::parse(timeline, &String::from_utf8_lossy(&content)).is_some() => {
                        self.0.insert(timeline, content);
                    }
                    Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                    _ => {}
                },
            }
        }
        self.0.get(&own).map_or(Ok(()), |content| history_copy::save(own, content))
    }
}
