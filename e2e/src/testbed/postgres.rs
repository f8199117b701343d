//! A real PostgreSQL on this machine, with a folder of its own.

use super::Authority;
use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, User, chown, geteuid};
use serde_json::{Value, json};
use std::fs;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio_postgres::{Client, NoTls};

const START_LIMIT: Duration = Duration::from_secs(20);
/// The password, plain and percent-encoded. It has characters that must be escaped in a URI.
const PASSWORD: (&str, &str) = ("p@ss/word", "p%40ss%2Fword");

/// A server that is stopped, and whose data is deleted, on drop.
pub struct Postgres {
    /// `None` while the server is down.
    server: Mutex<Option<Child>>,
    pub port: u16,
    folder: TempDir,
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A `pg_receivewal` process that confirms received WAL like a synchronous standby, but doesn't replay it.
pub struct Standby(Child);

impl Standby {
    /// The standby's name on the server.
    pub const NAME: &str = "standby";

    /// Pauses the standby, so that it confirms nothing.
    pub fn pause(&self) -> Result<()> {
        Ok(kill(Pid::from_raw(self.0.id() as i32), Signal::SIGSTOP)?)
    }

    /// Resumes the standby.
    pub fn resume(&self) -> Result<()> {
        Ok(kill(Pid::from_raw(self.0.id() as i32), Signal::SIGCONT)?)
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A `PgBouncer` in transaction mode with one server connection. It is stopped on drop.
pub struct Pooler {
    process: Child,
    pub port: u16,
}

impl Drop for Pooler {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Debian has the programs of each version in a folder of their own.
fn program(name: &str) -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut folders = std::env::split_paths(&path)
        .chain(versions.map(|version| version.path().join("bin")))
        .chain(["/usr/sbin".into()]);
    let found = folders.find_map(|folder| Some(folder.join(name)).filter(|file| file.is_file()));
    found.with_context(|| format!("{name} is missing: apt-get install postgresql pgbouncer"))
}

/// Returns the user to run PostgreSQL's programs as, because they refuse to run as root. `None` if this process is not
/// root.
fn user() -> Result<Option<User>> {
    if !geteuid().is_root() {
        return Ok(None);
    }
    User::from_name("postgres")?.context("there is no user postgres: apt-get install postgresql").map(Some)
}

fn command(name: &str) -> Result<Command> {
    let mut command = Command::new(program(name)?);
    if let Some(user) = user()? {
        command.uid(user.uid.as_raw()).gid(user.gid.as_raw()).current_dir("/");
    }
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    Ok(command)
}

impl Postgres {
    pub async fn start() -> Result<Self> {
        let database = Self::without_data()?;
        let mut initdb = command("initdb")?;
        // Without a locale in the environment, the default encoding is `SQL_ASCII`.
        initdb.args(["--encoding=UTF8", "--no-locale"]);
        let created = initdb.arg("-D").arg(database.data()).args(["-U", "demo", "-A", "trust", "--no-sync"]).status();
        ensure!(created?.success(), "initdb failed");
        database.restart().await?;
        Ok(database)
    }

    fn without_data() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        if let Some(user) = user()? {
            chown(folder.path(), Some(user.uid), Some(user.gid))?;
        }
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        Ok(Self { server: Mutex::default(), port, folder })
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Appends lines to one of the server's files.
    fn append(&self, file: &str, text: &str) -> Result<()> {
        let mut file = fs::OpenOptions::new().append(true).open(self.data().join(file))?;
        Ok(writeln!(file, "{text}")?)
    }

    /// Creates a file that only the server can read.
    fn write_secret(&self, file: &str, text: &str) -> Result<()> {
        let path = self.data().join(file);
        fs::write(&path, text)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
        if let Some(user) = user()? {
            chown(&path, Some(user.uid), Some(user.gid))?;
        }
        Ok(())
    }

    /// Stops the server and closes its connections.
    pub fn stop(&self) {
        self.end_with(Signal::SIGINT);
    }

    fn end_with(&self, signal: Signal) {
        if let Some(mut server) = self.server.lock().unwrap_or_else(PoisonError::into_inner).take() {
            let _ = kill(Pid::from_raw(server.id() as i32), signal);
            let _ = server.wait();
        }
    }

    /// Stops the server if it is running, starts it, and waits until it accepts connections.
    pub async fn restart(&self) -> Result<()> {
        self.stop();
        let mut server = command("postgres")?;
        server.arg("-D").arg(self.data()).arg("-k").arg(self.folder.path()).args(["-p", &self.port.to_string()]);
        *self.server.lock().unwrap_or_else(PoisonError::into_inner) = Some(server.spawn()?);
        let begun = Instant::now();
        while let Err(error) = self.connect().await {
            ensure!(begun.elapsed() < START_LIMIT, "PostgreSQL does not start: {error:#}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Restarts the server so that pods can connect over TLS, as the user `shop` with the right to stream changes.
    /// `host` is this machine's address as pods see it. Returns the data of a Secret with the database's URI and CA.
    pub async fn admit_pods(&self, host: IpAddr) -> Result<Value> {
        let authority = Authority::new()?;
        let certificate = authority.sign(&host.to_string())?;
        for (file, name) in [("server.crt", "tls.crt"), ("server.key", "tls.key")] {
            self.write_secret(file, certificate[name].as_str().unwrap_or_default())?;
        }
        self.append("pg_hba.conf", "hostssl all shop all scram-sha-256")?;
        self.append("postgresql.conf", "ssl = on\nlisten_addresses = '*'\nwal_level = logical")?;
        self.restart().await?;
        let user = format!(
            "CREATE ROLE shop LOGIN REPLICATION PASSWORD '{}'; GRANT CREATE ON DATABASE postgres TO shop",
            PASSWORD.0
        );
        self.connect().await?.batch_execute(&user).await?;
        let uri = format!("postgresql://shop:{}@{host}:{}/postgres?sslmode=verify-full", PASSWORD.1, self.port);
        Ok(json!({ "uri": uri, "ca.crt": authority.pem() }))
    }

    /// Restarts the server and creates the user `reader` for `spec.postgres.loads`, who may read all tables that are
    /// created later. `stream` is the result of [`Self::admit_pods`]. Returns the data of a Secret with the reader's
    /// URI and CA.
    pub async fn admit_reader(&self, stream: &Value) -> Result<Value> {
        self.append("pg_hba.conf", "hostssl all reader all scram-sha-256")?;
        self.append(
            "postgresql.conf",
            "max_slot_wal_keep_size = '1GB'\nshared_preload_libraries = pg_stat_statements",
        )?;
        self.restart().await?;
        let user = format!(
            "CREATE EXTENSION pg_stat_statements; CREATE ROLE reader LOGIN PASSWORD '{}';
             ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO reader",
            PASSWORD.0
        );
        self.connect().await?.batch_execute(&user).await?;
        let uri = stream["uri"].as_str().context("the Secret has no address")?.replace("//shop:", "//reader:");
        Ok(json!({ "uri": uri, "ca.crt": stream["ca.crt"] }))
    }

    /// Restarts the server, which then asks `role` for its password by this method of `pg_hba.conf`.
    pub async fn ask_for_password(&self, role: &str, method: &str) -> Result<()> {
        let rules = format!("host all {role} all {method}\nhost all all all trust\n");
        fs::write(self.data().join("pg_hba.conf"), rules)?;
        self.restart().await
    }

    /// Returns how many queries of a table the user `reader` has run.
    pub async fn queries_of_reader(&self, table: &str) -> Result<u64> {
        let count = "SELECT coalesce(sum(calls), 0)::bigint FROM pg_stat_statements
                     WHERE userid = 'reader'::regrole AND strpos(query, $1) > 0";
        Ok(self.connect().await?.query_one(count, &[&table]).await?.get::<_, i64>(0).try_into()?)
    }

    /// Starts a physical replica, and makes all commits wait for it.
    pub async fn start_synchronous_replica(&self) -> Result<Self> {
        let replica = Self::without_data()?;
        let address = format!("host=127.0.0.1 port={} user=demo application_name=replica", self.port);
        let mut backup = command("pg_basebackup")?;
        backup.arg("-D").arg(replica.data()).args([
            "--write-recovery-conf",
            "--no-sync",
            "--checkpoint=fast",
            "-d",
            &address,
        ]);
        ensure!(backup.status()?.success(), "pg_basebackup failed");
        replica.restart().await?;
        let client = self.connect().await?;
        client.batch_execute("ALTER SYSTEM SET synchronous_standby_names = 'replica'").await?;
        client.batch_execute("SELECT pg_reload_conf()").await?;
        Ok(replica)
    }

    /// Pauses this replica's WAL receiver for `duration`, so that it confirms no commits.
    pub async fn stall_replication(&self, duration: Duration) -> Result<()> {
        let receiver = self.connect().await?.query_one("SELECT pid FROM pg_stat_wal_receiver", &[]).await?;
        let receiver = Pid::from_raw(receiver.get(0));
        kill(receiver, Signal::SIGSTOP)?;
        tokio::time::sleep(duration).await;
        Ok(kill(receiver, Signal::SIGCONT)?)
    }

    /// Copies the data folder with its replication slots, as a snapshot of a volume does. The server must be idle.
    pub async fn back_up(&self) -> Result<Self> {
        let backup = Self::without_data()?;
        self.connect().await?.batch_execute("CHECKPOINT").await?;
        // The status is ignored, because the server may rename a temporary file meanwhile.
        command("cp")?.arg("-a").arg(self.data()).arg(backup.data()).status()?;
        fs::remove_file(backup.data().join("postmaster.pid"))?;
        Ok(backup)
    }

    /// Restarts this server with the data of another, which is left without any.
    pub async fn restore(&self, other: &Self) -> Result<()> {
        self.stop();
        other.stop();
        fs::remove_dir_all(self.data())?;
        fs::rename(other.data(), self.data())?;
        self.restart().await
    }

    /// Crashes this server, promotes the replica, and starts it at this server's address.
    pub async fn fail_over(&self, replica: &Self) -> Result<()> {
        self.end_with(Signal::SIGQUIT);
        replica.connect().await?.batch_execute("SELECT pg_promote()").await?;
        self.restore(replica).await
    }

    /// Starts a standby. Commits wait for it if `synchronous_standby_names` has its name.
    pub fn start_standby(&self) -> Result<Standby> {
        let folder = self.folder.path().join(Standby::NAME);
        fs::create_dir(&folder)?;
        if let Some(user) = user()? {
            chown(&folder, Some(user.uid), Some(user.gid))?;
        }
        let address = format!("host=127.0.0.1 port={} user=demo application_name={}", self.port, Standby::NAME);
        let mut receiver = command("pg_receivewal")?;
        receiver.arg("-D").arg(folder).args(["--synchronous", "-d", &address]);
        Ok(Standby(receiver.spawn()?))
    }

    /// Starts a pooler for one role, with the server's certificate. Needs [`Self::admit_pods`].
    pub async fn start_pooler(&self, role: &str) -> Result<Pooler> {
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        self.write_secret("users.txt", &format!("\"{role}\" \"{}\"\n", PASSWORD.0))?;
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\npool_mode = transaction\ndefault_pool_size = 1\nauth_type = scram-sha-256\n\
             auth_file = users.txt\nclient_tls_sslmode = require\nclient_tls_cert_file = server.crt\n\
             client_tls_key_file = server.key\n",
            self.port
        );
        self.write_secret("pgbouncer.ini", &settings)?;
        let process = command("pgbouncer")?.current_dir(self.data()).arg("pgbouncer.ini").spawn()?;
        let pooler = Pooler { process, port };
        let begun = Instant::now();
        while let Err(error) = tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
            ensure!(begun.elapsed() < START_LIMIT, "PgBouncer does not start: {error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(pooler)
    }

    /// Connects as the database's owner.
    pub async fn connect(&self) -> Result<Client> {
        self.connect_to("postgres").await
    }

    pub async fn connect_to(&self, database: &str) -> Result<Client> {
        let address = format!("host=127.0.0.1 port={} user=demo dbname={database}", self.port);
        let (client, connection) = tokio_postgres::connect(&address, NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }
}
