//! A client that knows only the connection Secret.

use super::{CLIENT_PORT, Cache};
use crate::testbed::program::run_successfully;
use crate::testbed::python_with_redis;
use anyhow::Result;
use tokio::process::Command;

impl Cache {
    /// Runs a command with nothing but the connection Secret, and checks the certificate's name as a client does.
    pub async fn call_as_bound(&self, command: &[&str]) -> Result<String> {
        const CLIENT: &str = "import redis, socket, sys\n\
            uri, authority, address, *command = sys.argv[1:]\n\
            resolve = socket.getaddrinfo\n\
            socket.getaddrinfo = lambda _host, _port, *rest: resolve(*address.rsplit(':', 1), *rest)\n\
            client = redis.from_url(uri, ssl_ca_data=authority, ssl_check_hostname=True, decode_responses=True)\n\
            client.response_callbacks.clear()\n\
            print(client.execute_command(*command), end='')";
        let name = self.object().await?.data["status"]["binding"]["name"].as_str().unwrap_or_default().to_owned();
        let binding = self.secret_files(&name).await?;
        let address = self.reachable_address(&self.pod(0), CLIENT_PORT).await?.to_string();
        let mut python = Command::new(python_with_redis().await?);
        python.args(["-c", CLIENT, str::from_utf8(&binding["uri"])?, str::from_utf8(&binding["ca.crt"])?, &address]);
        python.args(command);
        run_successfully(python, "").await
    }
}
