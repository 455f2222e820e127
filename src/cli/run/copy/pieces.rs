//! Blocking `Read` and `Write` adapters over channels, which connect a copy's file I/O thread to its network task.

use std::io::{self, ErrorKind, Read, Write};

use tokio::sync::mpsc;

/// A writer that sends each chunk of bytes to the network task.
pub(super) struct Pieces(pub(super) mpsc::Sender<Vec<u8>>);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let gone = |_| io::Error::from(ErrorKind::BrokenPipe);
        self.0.blocking_send(bytes.to_vec()).map_err(gone).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A reader of the chunks that the network task sends. It reaches end of file when the task drops its sender.
pub(super) struct Taker {
    from: mpsc::Receiver<Vec<u8>>,
    piece: Vec<u8>,
    read: usize,
}

impl Taker {
    pub(super) fn new(from: mpsc::Receiver<Vec<u8>>) -> Self {
        Self { from, piece: Vec::new(), read: 0 }
    }
}

impl Read for Taker {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.read == self.piece.len() {
            let Some(piece) = self.from.blocking_recv() else { return Ok(0) };
            (self.piece, self.read) = (piece, 0);
        }
        let left = &self.piece[self.read..];
        let length = left.len().min(to.len());
        to[..length].copy_from_slice(&left[..length]);
        self.read += length;
        Ok(length)
    }
}
