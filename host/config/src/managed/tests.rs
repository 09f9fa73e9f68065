//! Tests of the parts together: real handshakes across rotations, OpenSSL's opinion of the chains, and the files.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Command,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rustls::{ClientConfig, ServerConfig};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;

use super::{
    AuthorityRole, CERTIFICATE_LIFETIME_MIN, CROSS_CERTIFICATES_MAX, CaPin, ChainAndKey, CredentialsFolder, Founding,
    FoundingToken, HostCertificates, HostCredentials, ManagedAuthority, RecoveryFile, SecretKeys,
    enrollment::{self, EnrollmentError},
};
use crate::tls::{
    authority::{Authority, CA_LIFETIME, Usage},
    credentials::{Audience, Credentials, PortFiles, anonymous_peer_config, client_config},
    dial,
    pem::Pem,
};

const DAY: Duration = Duration::from_hours(24);
const TIMEOUT: Duration = Duration::from_secs(60);

fn create_credentials(now: SystemTime) -> HostCredentials {
    HostCredentials::create(ManagedAuthority::create(AuthorityRole::Client, now).unwrap(), now).unwrap()
}

fn rotate_both(credentials: &HostCredentials) -> HostCredentials {
    HostCredentials {
        client_authority: credentials.client_authority.rotate(SystemTime::now()).unwrap(),
        peer_authority: credentials.peer_authority.rotate(SystemTime::now()).unwrap(),
        ..credentials.clone()
    }
}

fn issue(credentials: &HostCredentials) -> HostCertificates {
    HostCertificates::issue(credentials, &[], DAY, SystemTime::now()).unwrap()
}

fn port(presented: &ChainAndKey, ca: Option<Pem>, audience: Audience) -> Credentials {
    let files = PortFiles { cert: presented.chain.clone(), key: presented.key.clone(), ca, public: Vec::new() };
    Credentials::new(files, audience).unwrap()
}

fn peer_port(credentials: &HostCredentials) -> Credentials {
    let certificates = issue(credentials);
    port(&certificates.peer, Some(certificates.peer_cas.clone()), Audience::Peers)
}

/// Accepts one connection, and sends the byte for which a dialer waits. Returns the address.
async fn serve_once(config: Arc<ServerConfig>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await?;
        let mut stream = TlsAcceptor::from(config).accept(socket).await?;
        stream.write_all(b"x").await?;
        stream.flush().await?;
        stream.read_to_end(&mut Vec::new()).await
    });
    address
}

async fn can_connect(client: Arc<ClientConfig>, server: Arc<ServerConfig>) -> bool {
    let address = serve_once(server).await;
    dial::handshake(TcpStream::connect(&address).await.unwrap(), &address, client, TIMEOUT).await.is_ok()
}

async fn client_accepts(ca: &str, credentials: &HostCredentials) -> bool {
    let server = port(&issue(credentials).server, None, Audience::Clients { need_certificates: false }).server;
    can_connect(client_config(&Pem::from_text("ca", ca), None).unwrap(), server).await
}

async fn peer_can_call(caller: &HostCredentials, callee: &HostCredentials) -> bool {
    can_connect(peer_port(caller).dialer.unwrap(), peer_port(callee).server).await
}

async fn enroll(pin: CaPin, server: Arc<ServerConfig>) -> Result<(), EnrollmentError> {
    enrollment::connect(&serve_once(server).await, pin, TIMEOUT).await.map(drop)
}

/// Runs OpenSSL in a folder, and fails the test unless it succeeds.
fn openssl(folder: &Path, arguments: &str) {
    let output = Command::new("openssl").args(arguments.split(' ')).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "openssl {arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

fn verify_with_openssl(ca: &str, credentials: &HostCredentials) {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("ca.pem"), ca).unwrap();
    fs::write(folder.path().join("chain.pem"), issue(credentials).server.chain.bytes()).unwrap();
    openssl(folder.path(), "verify -x509_strict -purpose sslserver -CAfile ca.pem -untrusted chain.pem chain.pem");
}

#[tokio::test]
async fn whoever_knows_any_ca_of_the_chain_is_served_after_all_rotations() {
    let mut history = vec![create_credentials(SystemTime::now())];
    for _ in 0..CROSS_CERTIFICATES_MAX {
        history.push(rotate_both(history.last().unwrap()));
    }
    let newest = history.last().unwrap();
    assert_eq!(newest.client_authority.generation(), 6);
    for earlier in &history {
        assert!(client_accepts(earlier.client_authority.ca(), newest).await);
        verify_with_openssl(earlier.client_authority.ca(), newest);
        assert!(peer_can_call(earlier, newest).await);
        assert!(peer_can_call(newest, earlier).await);
        enroll(earlier.client_authority.pin(), issue(newest).enrollment.unwrap()).await.unwrap();
    }

    assert!(newest.peer_authority.rotate(SystemTime::now()).is_err(), "it would lock out the oldest member");
    let client_authority = newest.client_authority.rotate(SystemTime::now()).unwrap();
    let one_more = HostCredentials { client_authority, ..newest.clone() };
    assert!(!client_accepts(history[0].client_authority.ca(), &one_more).await);
    assert!(client_accepts(history[1].client_authority.ca(), &one_more).await);
}

#[tokio::test]
async fn a_retired_peer_ca_is_worthless() {
    let old = create_credentials(SystemTime::now());
    let rotated = rotate_both(&old);
    let retired = HostCredentials { peer_authority: rotated.peer_authority.without_earlier_cas(), ..rotated.clone() };
    assert!(rotated.peer_authority.has_earlier_cas() && !retired.peer_authority.has_earlier_cas());
    assert!(peer_can_call(&rotated, &retired).await);
    assert!(!peer_can_call(&old, &retired).await);
    assert!(!peer_can_call(&retired, &old).await);
}

#[test]
fn a_foreign_ca_keeps_its_revocations_but_not_its_key() {
    let created = Authority::create("old").unwrap();
    let foreign = Authority::open(Pem::from_text("ca", &created.cert), &Pem::from_text("key", &created.key)).unwrap();
    let [valid, revoked] = ["valid", "revoked"].map(|name| {
        Pem::from_text(name, &foreign.issue(name, &[], Usage::Peer, DAY).unwrap().cert).certificates().unwrap()
    });
    let file = Pem::from_text("ca", &(foreign.file_with_revocation(&revoked[0]).unwrap() + &created.key));
    let mut credentials = create_credentials(SystemTime::now());
    credentials.peer_authority = credentials.peer_authority.with_foreign_cas(&file).unwrap();
    assert!(!credentials.peer_authority.trusted_cas().contains("PRIVATE"));
    assert!(peer_port(&credentials).verify(&valid, SystemTime::now()).is_ok());
    assert!(peer_port(&credentials).verify(&revoked, SystemTime::now()).is_err());
    credentials.peer_authority = credentials.peer_authority.without_earlier_cas();
    assert!(peer_port(&credentials).verify(&valid, SystemTime::now()).is_err());
}

#[tokio::test]
async fn a_ca_from_a_wrong_clock_works_and_can_be_rotated() {
    let now = SystemTime::now();
    let from_past = create_credentials(UNIX_EPOCH);
    assert!(from_past.peer_authority.is_rotation_due(now));
    assert!(peer_can_call(&from_past, &from_past).await);
    let rotated = rotate_both(&from_past);
    assert!(!rotated.peer_authority.is_rotation_due(now));
    assert!(peer_can_call(&from_past, &rotated).await);
    assert!(client_accepts(from_past.client_authority.ca(), &rotated).await);
    verify_with_openssl(rotated.client_authority.ca(), &rotated);

    let from_future = create_credentials(now + CA_LIFETIME * 5);
    verify_with_openssl(from_future.client_authority.ca(), &from_future);
    let client_authority = from_future.client_authority.rotate(UNIX_EPOCH).unwrap();
    let rotated_in_past = HostCredentials { client_authority, ..from_future.clone() };
    verify_with_openssl(from_future.client_authority.ca(), &rotated_in_past);
}

#[test]
fn a_host_whose_clock_is_ahead_by_a_time_zone_is_accepted() {
    let now = SystemTime::now();
    let credentials = create_credentials(now);
    let ahead = HostCertificates::issue(&credentials, &[], DAY * 30, now + Duration::from_hours(14)).unwrap();
    peer_port(&credentials).verify(&ahead.peer.chain.certificates().unwrap(), now).unwrap();
}

#[test]
fn an_authority_knows_the_pins_of_its_predecessors_and_no_others() {
    let now = SystemTime::now();
    let first = ManagedAuthority::create(AuthorityRole::Client, now).unwrap();
    let second = first.rotate(now).unwrap();
    assert!(second.has_ca_with_pin(second.pin()) && second.has_ca_with_pin(first.pin()));
    assert!(!first.has_ca_with_pin(second.pin()));
}

#[test]
fn a_rotation_is_due_in_the_last_fifth() {
    let now = SystemTime::now();
    let authority = ManagedAuthority::create(AuthorityRole::Peer, now).unwrap();
    assert!(!authority.is_rotation_due(now + CA_LIFETIME * 4 / 5 - DAY));
    assert!(authority.is_rotation_due(now + CA_LIFETIME * 4 / 5 + DAY));
}

#[test]
fn certificates_are_renewed_before_their_last_quarter_and_when_the_clock_jumps() {
    let now = UNIX_EPOCH + DAY * 20_000;
    let credentials = create_credentials(now);
    for (lifetime, backdating_seconds) in [(CERTIFICATE_LIFETIME_MIN, 1), (DAY * 30, 86_400)] {
        let certificates = HostCertificates::issue(&credentials, &[], lifetime, now).unwrap();
        let (_, facts) = certificates.peer.chain.first_certificate().unwrap();
        let backdating = Duration::from_secs(backdating_seconds);
        assert_eq!(facts.valid_from, now - backdating);
        assert_eq!(facts.expires, now + lifetime);
        let wait = certificates.time_until_renewal(now);
        assert!((lifetime / 2..=lifetime * 2 / 3).contains(&wait), "{wait:?}");
        assert!(lifetime / 3 > (lifetime + backdating) / 4);
        assert_eq!(certificates.time_until_renewal(now - DAY * 2), Duration::ZERO);
        assert_eq!(certificates.time_until_renewal(now + lifetime), Duration::ZERO);
        assert!(certificates.were_issued_for(&credentials, &[], lifetime));
        assert!(!certificates.were_issued_for(&rotate_both(&credentials), &[], lifetime));
    }
}

#[tokio::test]
async fn an_enrollment_says_why_it_does_not_trust_a_host() {
    let now = SystemTime::now();
    let credentials = create_credentials(now);
    let pin = credentials.client_authority.pin();
    let other = create_credentials(now);
    let result = enroll(pin, issue(&other).enrollment.unwrap()).await;
    assert!(matches!(result, Err(EnrollmentError::OtherCluster)), "{result:?}");

    // The CA's certificate is public, so showing it proves nothing.
    let names = [enrollment::SERVER_NAME.to_owned()];
    let foreign = other.client_authority.signer().unwrap().issue("host", &names, Usage::Server, DAY).unwrap();
    let chain = Pem::from_text("chain", &format!("{}{}", foreign.cert, credentials.client_authority.ca()));
    let result = enroll(pin, anonymous_peer_config(&chain, &Pem::from_text("key", &foreign.key)).unwrap()).await;
    assert!(matches!(result, Err(EnrollmentError::OtherCluster)), "{result:?}");

    for its_time in [now - DAY * 2, now + DAY] {
        let certificates = HostCertificates::issue(&credentials, &[], DAY, its_time).unwrap();
        let result = enroll(pin, certificates.enrollment.unwrap()).await;
        assert!(matches!(result, Err(EnrollmentError::WrongClock { .. })), "{result:?}");
    }

    let result = enroll(pin, peer_port(&credentials).server).await;
    assert!(matches!(result, Err(EnrollmentError::NotManaged)), "{result:?}");
}

#[tokio::test]
async fn a_recovery_file_may_have_a_ca_like_helms_or_a_sec1_key() {
    let commands = [
        ("genrsa -traditional -out ca.key 2048", "BEGIN RSA PRIVATE KEY"),
        ("ecparam -name prime256v1 -genkey -noout -out ca.key", "BEGIN EC PRIVATE KEY"),
    ];
    for (key_command, key_label) in commands {
        let folder = tempfile::tempdir().unwrap();
        // Like Go, this encodes the name as a PrintableString, which a cross certificate must repeat exactly.
        let config = "[req]\ndistinguished_name = name\nstring_mask = nombstr\nx509_extensions = ca\n[name]\n[ca]\n\
                      basicConstraints = critical, CA:true\nsubjectKeyIdentifier = hash\n\
                      keyUsage = critical, digitalSignature, keyEncipherment, keyCertSign\n\
                      extendedKeyUsage = serverAuth, clientAuth\n";
        fs::write(folder.path().join("config"), config).unwrap();
        openssl(folder.path(), key_command);
        openssl(folder.path(), "req -x509 -config config -key ca.key -subj /CN=telegraft-ca -days 3650 -out ca.pem");
        let ca = fs::read_to_string(folder.path().join("ca.pem")).unwrap();
        let ca_key = fs::read_to_string(folder.path().join("ca.key")).unwrap();
        assert!(ca_key.contains(key_label));
        let key = "0f".repeat(32);
        let token = "t".repeat(48);
        let text = format!(
            "format = 1\ncluster = 'shop'\nsecret_keys = ['{key}']\ntoken = '{token}'\nca = {ca:?}\nca_key = {ca_key:?}\n"
        );
        let authority = RecoveryFile::parse(text.as_bytes()).unwrap().client_authority;
        assert!(!authority.is_rotation_due(SystemTime::now()));
        let first = HostCredentials::create(authority, SystemTime::now()).unwrap();
        for credentials in [first.clone(), rotate_both(&rotate_both(&first))] {
            assert!(client_accepts(&ca, &credentials).await);
            verify_with_openssl(&ca, &credentials);
            enroll(first.client_authority.pin(), issue(&credentials).enrollment.unwrap()).await.unwrap();
        }
    }
}

#[test]
fn a_recovery_file_is_read_as_editors_save_it_and_is_never_overwritten() {
    let mut file = RecoveryFile::create("shop", SystemTime::now()).unwrap();
    let table: toml::Table = toml::from_str(&file.to_toml().unwrap()).unwrap();
    let mut keys: Vec<&str> = table.keys().map(String::as_str).collect();
    keys.sort_unstable();
    assert_eq!(keys, ["ca", "ca_key", "cluster", "format", "secret_keys", "token"]);

    file.client_authority = file.client_authority.rotate(SystemTime::now()).unwrap();
    let windows_text = format!("\u{feff}{}", file.to_toml().unwrap().replace('\n', "\r\n"));
    assert_eq!(RecoveryFile::parse(windows_text.as_bytes()).unwrap(), file);
    let utf16: Vec<u8> = windows_text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(RecoveryFile::parse(&utf16).unwrap(), file);

    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("admin/recovery.toml");
    file.write_new(&path).unwrap();
    assert!(RecoveryFile::create("other", SystemTime::now()).unwrap().write_new(&path).is_err());
    assert_eq!(RecoveryFile::read(&path).unwrap(), file);
}

#[test]
fn no_error_and_no_debug_output_shows_a_secret() {
    let file = RecoveryFile::create("shop", SystemTime::now()).unwrap();
    let text = file.to_toml().unwrap();
    let token = file.token.expose();
    let key = file.secret_keys.to_key_file().trim().to_owned();
    let mistakes = [
        (text.replace(&format!("\"{token}\""), token), "line 6"),
        (text.replace(&format!("[\"{key}\"]"), &format!("\"{key}\"")), "`secret_keys` has the wrong type"),
        (text.replace(&key, &format!("{key}0")), "64 hexadecimal digits"),
        (text.replace("format = 1", "format = 2"), "later version"),
        (text.replace("ca_key = ", "key = "), "`ca_key` is missing"),
    ];
    let mut outputs = vec![format!("{file:?}")];
    for (damaged, expected) in mistakes {
        let message = format!("{:#}", RecoveryFile::parse(damaged.as_bytes()).unwrap_err());
        assert!(message.contains(expected), "{message}");
        outputs.push(message);
    }
    for output in outputs {
        assert!(!output.contains(token) && !output.contains(&key) && !output.contains("PRIVATE"));
    }
}

#[test]
fn a_credentials_folder_is_private_and_counts_only_when_it_is_complete() {
    let data = tempfile::tempdir().unwrap();
    let path = data.path().join("credentials");
    let folder = CredentialsFolder::new(&path);
    assert_eq!(folder.read().unwrap(), None);

    let recovery = RecoveryFile::create("shop", SystemTime::now()).unwrap();
    let founding = Some(Founding {
        tokens: vec![FoundingToken::new("recovery", &recovery.token)],
        is_move: true,
        recovery_key_ids: vec!["0a1b2c3d".to_owned()],
    });
    let first = HostCredentials { founding, ..create_credentials(SystemTime::now()) };
    folder.write(&first, &recovery.secret_keys).unwrap();
    assert_eq!(folder.read().unwrap().as_ref(), Some(&first));
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!([mode(&path), mode(&path.join("host.toml")), mode(&folder.key_file())], [0o700, 0o600, 0o600]);

    let second = HostCredentials { founding: None, ..rotate_both(&first) };
    folder.update(&second).unwrap();
    assert_eq!(folder.read().unwrap().as_ref(), Some(&second));
    assert_eq!(ManagedAuthority::from_toml(&second.peer_authority.to_toml().unwrap()).unwrap(), second.peer_authority);

    // This is what a crash before the last rename leaves.
    fs::rename(path.join("host.toml"), path.join("host.toml.new")).unwrap();
    assert_eq!(folder.read().unwrap(), None);
    let new_keys = SecretKeys::random();
    folder.write(&first, &new_keys).unwrap();
    assert_eq!(SecretKeys::from_key_file(&fs::read_to_string(folder.key_file()).unwrap()).unwrap(), new_keys);
    let mut contents = fs::read_dir(&path).unwrap().map(|entry| fs::read_to_string(entry.unwrap().path()).unwrap());
    assert!(contents.any(|content| content == recovery.secret_keys.to_key_file()), "the former key is kept");

    fs::write(path.join("host.toml"), "format = 1\nname = 'host'\n").unwrap();
    assert!(folder.read().is_err(), "damaged credentials are not taken for none");
}
