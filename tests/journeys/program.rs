//! A running agent or command. Each line of its output goes to the journey that it names, with the time of its arrival.

use std::collections::HashMap;
use std::io::{BufRead as _, BufReader, PipeReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use ticketlock_history::Time;

use crate::clock::now;

/// An event of an agent. Other output has the kind `says`, and the end of the program is `exit`, `killed` or `crashed`.
#[derive(Clone)]
pub struct Line {
    pub at: Time,
    pub kind: String,
    pub value: String,
}

impl Line {
    pub fn new(kind: &str, value: &str) -> Self {
        Self {
            at: now(),
            kind: kind.to_owned(),
            value: value.to_owned(),
        }
    }
}

/// Kills the process when it is dropped.
pub struct Program(Arc<Mutex<State>>);

struct State {
    child: Child,
    /// The journeys by their names. `None` after the end of the program.
    listeners: Option<HashMap<String, Sender<Line>>>,
    was_signalled: bool,
}

impl Program {
    /// Starts a program, and returns it with the lines for its first journey.
    pub fn start(mut command: Command, name: &str) -> (Self, Receiver<Line>) {
        let (output, writer) = std::io::pipe().expect("a pipe");
        command.stdout(writer.try_clone().expect("a descriptor"));
        command.stderr(writer).stdin(Stdio::piped());
        let (sender, lines) = channel();
        let state = Arc::new(Mutex::new(State {
            child: command.spawn().expect("`make test` builds the program"),
            listeners: Some(HashMap::from([(name.to_owned(), sender)])),
            was_signalled: false,
        }));
        let shared = Arc::clone(&state);
        std::thread::spawn(move || distribute(output, &shared));
        (Self(state), lines)
    }

    /// Returns the lines for a further journey, unless the program has ended.
    pub fn listen(&self, name: &str) -> Option<Receiver<Line>> {
        let (sender, lines) = channel();
        self.0.lock().listeners.as_mut()?.insert(name.to_owned(), sender);
        Some(lines)
    }

    /// If the program has ended, a line says so, and this does nothing.
    pub fn send(&self, text: &str) {
        if let Some(input) = &mut self.0.lock().child.stdin {
            let _ = input.write_all(format!("{text}\n").as_bytes());
        }
    }

    pub fn signal(&self, signal: Signal) {
        let mut state = self.0.lock();
        // After the end, the id could belong to another process.
        if state.listeners.is_some() {
            state.was_signalled |= signal != Signal::STOP && signal != Signal::CONT;
            kill_process(Pid::from_child(&state.child), signal).expect("the process exists");
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Passes on the output until all processes that can write it have ended.
fn distribute(output: PipeReader, state: &Mutex<State>) {
    for text in BufReader::new(output).lines().map_while(Result::ok) {
        let mut words = text.splitn(3, ' ');
        let name = words.next().unwrap_or_default();
        let mut state = state.lock();
        let listeners = state.listeners.as_mut().expect("the program runs");
        if let Some(listener) = listeners.get(name) {
            let kind = words.next().unwrap_or_default();
            // The journey may be over.
            let _ = listener.send(Line::new(kind, words.next().unwrap_or_default()));
        } else {
            listeners.retain(|_, listener| listener.send(Line::new("says", &text)).is_ok());
        }
    }
    let mut state = state.lock();
    let status = state.child.wait().expect("the process ends");
    let end = match status.code() {
        Some(code) => Line::new("exit", &code.to_string()),
        None if state.was_signalled => Line::new("killed", ""),
        None => Line::new("crashed", &status.to_string()),
    };
    for listener in state.listeners.take().unwrap_or_default().values() {
        let _ = listener.send(end.clone());
    }
}
