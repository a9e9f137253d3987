//! The recorder's thread, which writes queued data to disk.

use std::{io, sync::Arc};

use quorate_core::recording::Head;

use super::{
    Recording, RecordingEnded,
    folder::Folder,
    queue::{RecordQueue, Taken},
};
use crate::exec::thread::{Alive, spawn};

/// Starts the writer thread. A failure stops only the recording.
pub(super) fn start(recording: Recording, head: Head, record_queue: &Arc<RecordQueue>, alive: &Alive) {
    let node = head.node;
    let run = {
        let record_queue = record_queue.clone();
        move || {
            let why = match write(recording, &head, &record_queue) {
                Ok(()) => RecordingEnded::Stopped,
                Err(error) => RecordingEnded::Failed { why: error.to_string().into() },
            };
            record_queue.end(node, why);
        }
    };

    if let Err(error) = spawn(node, "record", alive, run) {
        record_queue.end(node, RecordingEnded::Failed { why: error.to_string().into() });
    }
}

fn write(recording: Recording, head: &Head, record_queue: &RecordQueue) -> io::Result<()> {
    let Recording { dir, max_bytes, put, .. } = recording;
    let mut folder = Folder::open(&dir, head, max_bytes, put)?;

    let mut buffer = Vec::new();
    loop {
        let Taken { notes, begins, dumps, over } = record_queue.take(buffer);

        let mut from = 0;
        for begin in begins {
            folder.add(&notes[from..begin])?;
            folder.begin()?;
            from = begin;
        }
        folder.add(&notes[from..])?;
        folder.report_sizes(&mut record_queue.lock().status);

        for dump in dumps {
            let result = folder.dump(dump.dir);
            let _cancelled = dump.answer.send(result);
        }

        if let Some(over) = over {
            return if over.keep { folder.keep() } else { Ok(()) };
        }
        buffer = notes;
    }
}
