//! Implements `--steered`, which lets another process decide when to measure: from the first line on standard input
//! until EOF.

use std::io::BufRead;

use tokio::sync::watch;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Waiting,
    Started,
    Ended,
}

/// Tracks whether standard input has signalled the start or the end of the measurement.
pub struct Steering(watch::Receiver<Stage>);

impl Steering {
    /// Starts reading standard input on a separate thread, so that the process can exit without waiting for the read.
    pub fn from_stdin() -> Self {
        let (sender, receiver) = watch::channel(Stage::Waiting);
        std::thread::spawn(move || {
            let mut lines = std::io::stdin().lock().lines();
            // A read error also ends the measurement.
            let first_line = lines.next();
            sender.send_replace(if first_line.is_some() { Stage::Started } else { Stage::Ended });
            for _more in lines.map_while(Result::ok) {}
            sender.send_replace(Stage::Ended);
        });
        Self(receiver)
    }

    pub async fn wait_for_start(&mut self) {
        self.0.wait_for(|stage| *stage >= Stage::Started).await.expect("the last stage is `Ended`");
    }

    pub fn has_ended(&self) -> bool {
        *self.0.borrow() == Stage::Ended
    }
}
