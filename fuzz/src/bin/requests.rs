//! HTTP requests to the client port of a real host in this process: Connect with POST and GET, gRPC-Web, their frames
//! and compressions, JSON, tokens, and the headers of browsers and traces. The host has no cluster, so nothing changes.
//!
//! An input is a request's head with line feeds, an empty line, and its body.
#![no_main]

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::LazyLock,
    thread,
    time::Duration,
};

use libfuzzer_sys::fuzz_target;
use telegraft_config::settings::{Sources, load};
use telegraft_fuzz::{JWTS, folder};

/// How long to wait for more of an answer. The host may be waiting for the rest of a request.
const PATIENCE: Duration = Duration::from_millis(200);

/// The client address of the host, which is started by the first input.
static HOST: LazyLock<SocketAddr> = LazyLock::new(|| {
    let free = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let [client, peer, http] = free.map(|listener| listener.local_addr().expect("its address"));
    let folder = folder();
    let [data, file, keys, token] = ["data", "host.toml", "keys.json", "token"].map(|name| folder.path().join(name));
    let settings = format!(
        "data_dir = {data:?}\nclient_listen = '{client}'\npeer_listen = '{peer}'\nhttp_listen = '{http}'\n\
         [access]\nrequired = true\nanonymous = ['backup']\nadmin_token_file = {token:?}\njwt_keys_file = {keys:?}\n\
         jwt_issuer = 'https://issuer.example'\njwt_audience = 'telegraft'\n"
    );
    let secret = blake3::hash(settings.as_bytes()).to_hex();
    for (path, text) in [(&file, &*settings), (&keys, JWTS), (&token, &*secret)] {
        fs::write(path, text).expect("room for a file");
    }
    let settings = load(&Sources { file: Some(file), ..Sources::default() }).expect("valid settings").settings;
    thread::spawn(move || {
        let _folder = folder;
        telegraft_server::serve(settings.into()).expect("the host runs");
    });
    while TcpStream::connect(client).is_err() {
        thread::sleep(Duration::from_millis(10));
    }
    client
});

fuzz_target!(|input: &[u8]| {
    let end = input.windows(2).position(|pair| pair == b"\n\n").unwrap_or(input.len());
    let head = &input[..end];
    let body = input.get(end + 2..).unwrap_or_default();
    let mut request: Vec<u8> = head.split(|byte| *byte == b'\n').flat_map(|line| [line, b"\r\n"].concat()).collect();
    request.extend(format!("content-length: {}\r\nconnection: close\r\n\r\n", body.len()).bytes());
    request.extend(body);
    let mut connection = TcpStream::connect(*HOST).expect("the host still listens");
    connection.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    // The host may close the connection at any point. If one of its threads panics, the process ends.
    let _ = connection.write_all(&request).and_then(|()| connection.read_to_end(&mut Vec::new()));
});
