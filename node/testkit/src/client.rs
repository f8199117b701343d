//! A RESP client that hides nothing: it never retries, reconnects or converts a reply.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    net::{TcpStream, ToSocketAddrs},
};

use crate::{
    resp::{Answer, Reply, Words, encode, split},
    wait::{TIMEOUT, wait_until},
};

/// One connection. A test reads replies in the form that suits its assertion:
///
/// - as the bytes that were sent, with [`Self::ask`] and its variants;
/// - as trees, with [`Self::pipeline`] and [`Self::receive`];
/// - element by element and without allocations, with [`Self::call`] and [`Self::answer`].
#[derive(Debug)]
pub struct Client {
    socket: BufReader<TcpStream>,
    unsent: Vec<u8>,
    last_answer: Vec<u8>,
}

impl Client {
    #[track_caller]
    pub fn connect(address: impl ToSocketAddrs) -> Self {
        Self::try_connect(address).expect("can't connect")
    }

    pub fn try_connect(address: impl ToSocketAddrs) -> io::Result<Self> {
        TcpStream::connect(address).map(Self::on)
    }

    pub fn on(socket: TcpStream) -> Self {
        socket.set_nodelay(true).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.set_write_timeout(Some(TIMEOUT)).unwrap();
        Self { socket: BufReader::with_capacity(64 << 10, socket), unsent: Vec::new(), last_answer: Vec::new() }
    }

    /// Reads from this socket bypass the client's buffer.
    pub fn socket(&self) -> &TcpStream {
        self.socket.get_ref()
    }

    /// Sends bytes, which need not be a valid or complete command.
    #[track_caller]
    pub fn write(&self, bytes: &[u8]) {
        self.socket().write_all(bytes).expect("the server doesn't read");
    }

    /// Queues a command until [`Self::send`].
    pub fn add(&mut self, words: &[&[u8]]) {
        encode(words, &mut self.unsent);
    }

    #[track_caller]
    pub fn send(&mut self) {
        self.write(&self.unsent);
        self.unsent.clear();
    }

    /// Reads the next element.
    #[track_caller]
    pub fn answer(&mut self) -> Answer<'_> {
        self.last_answer.clear();
        Answer::read(&mut self.socket, &mut self.last_answer)
    }

    /// Sends a command, and reads the first element of its reply.
    #[track_caller]
    pub fn call(&mut self, words: &[&[u8]]) -> Answer<'_> {
        self.add(words);
        self.send();
        self.answer()
    }

    /// Sends commands in one write, and reads no reply.
    #[track_caller]
    pub fn send_all(&mut self, commands: &[Words]) {
        for words in commands {
            encode(words, &mut self.unsent);
        }
        self.send();
    }

    /// Reads the next reply or push.
    #[track_caller]
    pub fn receive(&mut self) -> Reply {
        Reply::read(&mut self.socket)
    }

    /// Waits for the next reply or push. Returns `None` if the connection ends first.
    #[track_caller]
    pub fn receive_unless_closed(&mut self) -> Option<Reply> {
        match self.socket.fill_buf().map_err(|error| error.kind()) {
            Ok([]) | Err(ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => None,
            Ok(_) => Some(self.receive()),
            Err(error) => panic!("no reply: {error}"),
        }
    }

    /// Sends all commands before it reads their replies.
    #[track_caller]
    pub fn pipeline(&mut self, commands: &[Words]) -> Vec<Reply> {
        self.send_all(commands);
        commands.iter().map(|_| self.receive()).collect()
    }

    /// Sends a command, and returns the bytes of its reply.
    #[track_caller]
    pub fn ask_bytes(&mut self, words: &[impl AsRef<[u8]>]) -> Vec<u8> {
        encode(words, &mut self.unsent);
        self.send();
        let mut bytes = Vec::new();
        let mut unread = 1;
        while unread > 0 {
            unread = unread - 1 + Answer::read(&mut self.socket, &mut bytes).children();
        }
        bytes
    }

    /// Sends a command in the syntax of [`split`], and returns its reply, such as `"$2\r\nhi\r\n"`.
    #[track_caller]
    pub fn ask(&mut self, line: &str) -> String {
        String::from_utf8_lossy(&self.ask_bytes(&split(line))).into_owned()
    }

    /// Returns the reply in one line, with a space for each line break: `"$2 hi"`.
    #[track_caller]
    pub fn ask_text(&mut self, line: &str) -> String {
        self.ask(line).trim_end().replace("\r\n", " ")
    }

    /// Returns the bulk strings of a reply, however they are nested. They must be text without line breaks.
    #[track_caller]
    pub fn ask_strings(&mut self, line: &str) -> Vec<String> {
        let reply = self.ask(line);
        assert!(!reply.starts_with('-'), "{line}: {reply}");
        let lines: Vec<_> = reply.lines().collect();
        let strings = lines.windows(2).filter(|pair| pair[0].starts_with('$') && pair[0] != "$-1");
        strings.map(|pair| pair[1].to_owned()).collect()
    }

    /// Repeats a command until its reply satisfies `is_expected`, and returns that reply.
    #[track_caller]
    pub fn ask_until(&mut self, line: &str, is_expected: impl Fn(&str) -> bool) -> String {
        wait_until(&format!("{line:.100} has the expected reply"), || self.ask(line), |reply| is_expected(reply))
    }

    /// Checks that each command's reply, as [`Self::ask_text`] writes it, begins as expected.
    #[track_caller]
    pub fn expect(&mut self, exchanges: &[(&str, &str)]) {
        for (command, expected) in exchanges {
            let reply = self.ask_text(command);
            assert!(reply.starts_with(expected), "{command:.100}: {reply:.200} instead of {expected}");
        }
    }

    /// Follows the cursor of `command cursor options` to the end, and returns the keys. No key may appear twice.
    #[track_caller]
    pub fn scan_all(&mut self, command: &str, options: &str) -> BTreeSet<String> {
        let mut keys = BTreeSet::new();
        let mut cursor = "0".to_owned();
        loop {
            let mut page = self.ask_strings(&format!("{command} {cursor} {options}"));
            cursor = page.remove(0);
            for key in page {
                assert_eq!(keys.replace(key), None, "{command} has returned a key twice");
            }
            if cursor == "0" {
                return keys;
            }
        }
    }

    /// Reads the next `count` bytes.
    #[track_caller]
    pub fn take(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        self.socket.read_exact(&mut bytes).expect("no reply");
        bytes
    }

    /// Reads until the server closes the connection. Panics if the server resets it.
    #[track_caller]
    pub fn rest(&mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        self.socket.read_to_end(&mut rest).expect("the connection was not closed");
        rest
    }

    /// Reads until the server closes or resets the connection.
    #[track_caller]
    pub fn disconnected(&mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        let end = self.socket.read_to_end(&mut rest).map_err(|error| error.kind());
        assert!(matches!(end, Ok(_) | Err(ErrorKind::ConnectionReset)), "the connection stays open: {end:?}");
        rest
    }

    /// Whether the connection is open and has nothing to read, which a pool checks before it uses a connection.
    pub fn is_idle(&self) -> bool {
        self.socket().set_nonblocking(true).unwrap();
        let peeked = self.socket().peek(&mut [0]);
        self.socket().set_nonblocking(false).unwrap();
        self.socket.buffer().is_empty() && peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }
}
