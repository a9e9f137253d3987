//! The client against a scripted server on loopback. `.ci/archive` has real ones.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use nix::sys::socket::{setsockopt, sockopt};
use object_store::aws::AmazonS3ConfigKey;
use reqwest::Url;
use tempfile::TempDir;

use super::{S3, Settings};
use crate::archive::{Archive, Bucket, Extent, keys::Keys};

const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "DUMMY"), ("AWS_SECRET_ACCESS_KEY", "dummy")];

struct Server {
    endpoint: String,
    /// The heads of the requests.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// `respond` gets the head of a request, and returns the body. The server pauses after each 64 KiB that it reads.
    fn start(pause: Duration, respond: fn(&str) -> Option<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        setsockopt(&listener, sockopt::RcvBuf, &(64 << 10)).unwrap();
        let server =
            Self { endpoint: format!("http://{}", listener.local_addr().unwrap()), requests: Arc::default() };

        let requests = server.requests.clone();
        thread::spawn(move || {
            for stream in listener.incoming() {
                let requests = requests.clone();
                thread::spawn(move || serve(&stream.unwrap(), &requests, pause, respond));
            }
        });
        server
    }

    fn with(respond: fn(&str) -> Option<String>) -> Self {
        Self::start(Duration::ZERO, respond)
    }

    fn client(&self, timeout: Duration) -> S3 {
        let settings = settings(&format!("s3://b/p?endpoint={}", self.endpoint), &KEYS, None).unwrap();
        S3::new(Arc::new(Settings { timeout, ..settings })).unwrap()
    }

    fn last_request(&self) -> String {
        self.requests.lock().unwrap().last().unwrap().clone()
    }
}

fn serve(
    mut stream: &TcpStream,
    requests: &Mutex<Vec<String>>,
    pause: Duration,
    respond: fn(&str) -> Option<String>,
) -> Option<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            reader.read_line(&mut head).ok().filter(|read| *read > 0)?;
        }

        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        for piece in body.chunks_mut(64 << 10) {
            reader.read_exact(piece).ok()?;
            thread::sleep(pause);
        }

        requests.lock().unwrap().push(head.clone());
        if let Some(body) = respond(&head) {
            write!(stream, "HTTP/1.1 200 OK\r\netag: \"1\"\r\ncontent-length: {}\r\n\r\n{body}", body.len())
                .ok()?;
        }
    }
}

fn settings(location: &str, variables: &[(&str, &str)], home: Option<&TempDir>) -> Result<Settings, String> {
    let variables = variables.iter().chain(&[("AWS_EC2_METADATA_DISABLED", "true")]);
    let variables = variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    Settings::read(&Url::parse(location).unwrap(), variables, home.map(|it| it.path().to_owned()))
}

fn home_with(files: &[(&str, &str)]) -> TempDir {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join(".aws")).unwrap();
    for (name, text) in files {
        fs::write(home.path().join(".aws").join(name), text).unwrap();
    }
    home
}

fn page(keys: &[&str], folders: &[&str], token: Option<&str>) -> String {
    let object = |key| {
        format!(
            "<Contents><Key>{key}</Key><Size>1</Size><LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
        )
    };
    let folder = |name| format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>");
    let token = token.map(|token| format!("<NextContinuationToken>{token}</NextContinuationToken>"));

    let elements: String = keys.iter().map(object).chain(folders.iter().map(folder)).chain(token).collect();
    format!("<ListBucketResult>{elements}</ListBucketResult>")
}

const LONG: Duration = Duration::from_secs(60);

#[tokio::test]
async fn an_upload_has_a_checksum_and_objects_are_deleted_one_by_one() {
    let server = Server::with(|_| Some(String::new()));
    let client = server.client(LONG);

    client.put("a", vec![0; 100_000].into(), 0).await.unwrap();
    assert!(server.last_request().contains("x-amz-checksum-sha256"));
    client.delete(vec!["a".into()]).await.unwrap();
    assert!(server.last_request().starts_with("DELETE /b/p/a "));
}

#[tokio::test]
async fn odd_keys_and_empty_pages_are_passed_over() {
    let server = Server::with(|head| {
        let odd = ["p/f//x", "p/f/./x", "p/f/..", "p/f/&#x1;", "p/f/\u{7f}", "p/f/a/"];
        Some(if head.contains("delimiter") {
            page(&odd, &["p//", "p/./", "p/f/", "p/&#xD;/"], None)
        } else if head.contains("continuation-token=3") {
            page(&["p/f/c"], &[], None)
        } else if head.contains("continuation-token=2") {
            page(&["p/f/a", odd[0], "p/f/b&amp;&#39;"], &[], Some("3"))
        } else if head.contains("continuation-token=1") {
            page(&odd, &[], Some("2"))
        } else {
            page(&[], &[], Some("1"))
        })
    });
    let client = server.client(LONG);
    let names = async |extent| {
        Vec::from_iter(client.list("f", "f/0", extent).await.unwrap().into_iter().map(|it| it.name))
    };

    assert_eq!(client.folders().await.unwrap(), ["f"]);
    assert_eq!(names(Extent::Page).await, ["f/a", "f/b&'"]);
    assert_eq!(names(Extent::All).await, ["f/a", "f/b&'", "f/c"]);
}

/// The pauses alone take longer than a request may be silent.
#[tokio::test]
async fn a_download_fails_only_when_it_makes_no_progress() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let server =
        Server { endpoint: format!("http://{}", listener.local_addr().unwrap()), requests: Arc::default() };
    thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
        let modified = "last-modified: Fri, 01 Jan 2027 00:00:00 GMT";
        write!(stream, "HTTP/1.1 200 OK\r\netag: \"1\"\r\n{modified}\r\ncontent-length: 30\r\n\r\n").unwrap();
        for _ in 0..30 {
            thread::sleep(Duration::from_millis(100));
            stream.write_all(b"x").unwrap();
        }
    });
    assert_eq!(server.client(Duration::from_secs(2)).get("a").await.unwrap().unwrap().len(), 30);

    let silent = Server::with(|_| None).client(Duration::from_millis(50));
    assert!(silent.get("a").await.unwrap_err().contains("no progress"));
    assert!(silent.put("a", "x".into(), 0).await.unwrap_err().contains("no progress"));
}

/// It takes 6.4 s, and may be silent for 4.4 s.
#[tokio::test]
async fn a_slow_upload_comes_to_its_end() {
    let server = Server::start(Duration::from_millis(25), |_| Some(String::new()));
    server.client(Duration::from_millis(250)).put("a", vec![0; 16 << 20].into(), 0).await.unwrap();
}

/// The socket's buffers take this body at once.
#[tokio::test]
async fn an_upload_that_moves_unseen_gets_more_time_when_it_is_repeated() {
    let server = Server::start(Duration::from_secs(2), |_| Some(String::new()));
    let client = server.client(Duration::from_millis(100));
    let put = |doublings| client.put("a", vec![0; 32 << 10].into(), doublings);

    assert!(put(0).await.unwrap_err().contains("no progress"));
    put(14).await.unwrap();
}

#[tokio::test]
async fn a_blocking_read_uses_no_connection_of_the_runtime_that_it_blocks() {
    let server = Server::with(|_| Some(page(&[], &[], None)));
    let client = Arc::new(server.client(LONG));
    client.folders().await.unwrap();

    let archive = Archive::on(client, Arc::new(Keys::parse(&Archive::generate_key()).unwrap()));
    assert!(archive.ranges().unwrap_err().to_string().contains("holds no archive"));
}

#[tokio::test]
async fn the_usual_settings_work() {
    let server = Server::with(|_| Some(page(&[], &[], None)));
    let located = format!("s3://b/p?endpoint={}", server.endpoint);
    let signed_by = async |location: &str, variables: &[(&str, &str)], home: Option<&TempDir>| {
        let client = S3::new(Arc::new(settings(location, variables, home)?))?;
        client.folders().await?;

        let request = server.last_request();
        assert!(!request.contains("x-amz-security-token"));
        let scope = request.split_once("Credential=").unwrap().1.split('/').collect::<Vec<_>>();
        Ok::<_, String>(format!("{} in {}", scope[0], scope[2]))
    };

    let pasted = [
        ("AWS_ACCESS_KEY_ID", "DUMMY\n"),
        ("AWS_SECRET_ACCESS_KEY", "'dummy' \r\n"),
        ("AWS_SESSION_TOKEN", ""),
        ("AWS_PROFILE", ""),
        ("AWS_REGION", ""),
        ("AWS_DEFAULT_REGION", "eu-west-1"),
    ];
    assert_eq!(signed_by(&located, &pasted, None).await.unwrap(), "DUMMY in eu-west-1");

    let config = format!(
        "\u{feff}[profile nightly]\r\n  region = eu-north-1\r\n  endpoint_url = {}\r\n",
        server.endpoint
    );
    let home = home_with(&[
        ("credentials", "[nightly]\naws_access_key_id = NIGHTLY\naws_secret_access_key = dummy\n"),
        ("config", &*config),
    ]);
    let found = signed_by(&located, &[("AWS_DEFAULT_PROFILE", "nightly")], Some(&home)).await;
    assert_eq!(found.unwrap(), "NIGHTLY in eu-north-1");

    for (ignores, expected) in [("false", Some(format!("{}/", server.endpoint))), ("true", None)] {
        let variables = [("AWS_PROFILE", "nightly"), ("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", ignores)];
        let builder = settings("s3://b/p", &variables, Some(&home)).unwrap().builder;
        assert_eq!(builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint), expected);
    }

    for (variables, expected) in [
        (&[("AWS_PROFILE", "daily")][..], "the profile 'daily'"),
        (&KEYS[..1], "set both"),
        (&[], "there are no credentials"),
        (&[("AWS_ACCESS_KEY_ID", "DUM\nMY"), KEYS[1]], "line break"),
        (&[KEYS[0], KEYS[1], ("AWS_CA_BUNDLE", "/nonexistent")], "AWS_CA_BUNDLE"),
    ] {
        let error = signed_by(&located, variables, Some(&home)).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }

    let role = home_with(&[("config", "[default]\nrole_arn = r\nendpoint_url = http://127.0.0.1:1\n")]);
    assert!(settings(&located, &[], Some(&role)).err().unwrap().contains("only at Amazon"));

    let services = home_with(&[("config", "[default]\nservices = local\n")]);
    assert!(settings("s3://b/p", &KEYS, Some(&services)).err().unwrap().contains("?endpoint="));
}

#[test]
fn an_error_document_is_reduced_to_its_code_and_message() {
    let text = "403: <?xml version=\"1.0\"?>\n<Error><Code>AccessDenied</Code><Message>a &amp; b</Message><HostId>x</HostId></Error>";
    assert_eq!(super::without_xml(text), "403: AccessDenied: a & b");
    assert_eq!(super::without_xml("<html>"), "<html>");
}
