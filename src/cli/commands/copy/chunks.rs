//! Blocking `Read` and `Write` adapters over channels, which connect a copy's file I/O thread to its network task.

use std::io::{self, ErrorKind, Read, Write};

use tokio::sync::mpsc;

/// A writer that sends each chunk of bytes to the network task.
pub(crate) struct ChunkWriter(pub(crate) mpsc::Sender<Vec<u8>>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let gone = |_| io::Error::from(ErrorKind::BrokenPipe);
        self.0.blocking_send(bytes.to_vec()).map_err(gone).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A reader of the chunks that the network task sends. It reaches end of file when the task drops its sender.
pub(crate) struct ChunkReader {
    from: mpsc::Receiver<Vec<u8>>,
    chunk: Vec<u8>,
    read: usize,
}

impl ChunkReader {
    pub(crate) fn new(from: mpsc::Receiver<Vec<u8>>) -> Self {
        Self { from, chunk: Vec::new(), read: 0 }
    }
}

impl Read for ChunkReader {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.read == self.chunk.len() {
            let Some(chunk) = self.from.blocking_recv() else { return Ok(0) };
            (self.chunk, self.read) = (chunk, 0);
        }
        let left = &self.chunk[self.read..];
        let length = left.len().min(to.len());
        to[..length].copy_from_slice(&left[..length]);
        self.read += length;
        Ok(length)
    }
}
