//! A real Redis, as the control of an experiment.

use std::{env, net::SocketAddr, process::Command};

use crate::{client::Client, network::Network, process::Process, wait::wait_until};

/// The program that `REDIS_SERVER` names, or else `redis-server`.
pub struct Redis {
    command: Command,
    process: Process,
    network: Network,
}

impl Redis {
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Passes `options` to the server, such as `["--maxmemory", "4mb"]`.
    pub fn start_with(options: &[&str]) -> Self {
        let program = env::var("REDIS_SERVER").unwrap_or_else(|_| "redis-server".to_owned());
        assert!(Command::new(&program).arg("--version").output().is_ok(), "{program} is missing: run `make test`");
        let network = Network::default();
        let address = network.client_address(1);
        // Redis is killed when this thread ends, even if a fuzzer aborts the process.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", &program, "--save", ""]);
        command.args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string()]);
        command.arg("--dir").arg(network.folder()).args(options);
        Self { process: serve(&mut command, address), command, network }
    }

    /// The server comes back at the same address, with the keys of its last `SAVE`.
    pub fn crash_and_restart(&mut self) {
        self.process.kill();
        self.process = serve(&mut self.command, self.network.client_address(1));
    }

    /// Like [`Self::start`], but panics if the server lacks the newest commands that Mizuya has.
    pub fn version_8() -> Self {
        let redis = Self::start();
        let is_recent = redis.client().ask("COMMAND INFO MSETEX").contains("msetex");
        assert!(is_recent, "this test needs Redis 8.4 or newer: set REDIS_SERVER to its path");
        redis
    }

    pub fn address(&self) -> SocketAddr {
        self.network.client_address(1)
    }

    pub fn client(&self) -> Client {
        self.network.client(1)
    }
}

fn serve(command: &mut Command, address: SocketAddr) -> Process {
    let process = Process::spawn(command);
    wait_until("Redis accepts connections", || Client::try_connect(address), Result::is_ok).unwrap();
    process
}
