//! The throughput of Python model servers through `weft model serve`, relative to calling them directly, and the
//! endpoint's peak memory. One node.
//!
//! `cargo bench -p weft-benches --bench serving`. It installs MLflow and scikit-learn. `WEFT_SECONDS` is the length of
//! a round.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use weft_benches::median;
use weft_tests::{Cluster, Shell, ends, free_port, guide_code, number, say, signal, tools};

const ROUNDS: usize = 5;
const CALLERS: usize = 8;
const REQUEST: &str = r#"{"inputs": [[6.5, 3.0, 5.8, 2.2]]}"#;

/// The same model behind FastAPI, with nothing of MLflow around it.
const FASTAPI: &str = r#"
import os, pickle, fastapi
model = pickle.load(open(os.environ["WEFT_MODEL_DIR"] + "/model.pkl", "rb"))
app = fastapi.FastAPI()
@app.post("/invocations")
async def predict(request: fastapi.Request):
    return {"predictions": model.predict((await request.json())["inputs"]).tolist()}
"#;

fn main() {
    let cluster = Cluster::start(1);
    let shell = cluster.shell().with_programs(&tools::uv());
    let guide = include_str!("../../docs/guide/serving.md");
    std::fs::write(shell.directory.join("train.py"), guide_code(guide, "python", "/".as_ref())).unwrap();
    std::fs::write(shell.directory.join("app.py"), FASTAPI).unwrap();
    shell.run(&guide_code(guide, "sh", "/".as_ref()));

    // Fetching the model counts towards the peak.
    shell.run("head -c 256M /dev/urandom >small/ballast");
    shell.run("weft model publish small /models/iris --env /envs/sklearn@1 --alias champion");

    let mlflow = "mlflow models serve --model-uri {dir} --env-manager local";
    let fastapi = "uvicorn app:app --no-access-log";
    compare(&shell, "MLflow", mlflow, "");
    compare(&shell, "FastAPI", fastapi, "");
    compare(&shell, "FastAPI, with --log-topic", fastapi, "--log-topic requests");
}

fn compare(shell: &Shell, name: &str, server: &str, options: &str) {
    let port = free_port();
    let server = format!("sh -c 'echo {{port}} >port; exec {server} --host 127.0.0.1 --port {{port}}'");
    let serve = format!("exec weft model serve /models/iris --listen :{port} {options} -- {server} 2>server.log");
    let mut endpoint = shell.command(&serve).stdout(Stdio::piped()).spawn().unwrap();
    let mut events = BufReader::new(endpoint.stdout.take().unwrap()).lines();
    events.find(|line| line.as_ref().unwrap().contains("serving")).expect("the server starts").unwrap();
    let direct_port = shell.run("cat port").parse().unwrap();

    // In pairs, since the machine's speed drifts.
    let pairs: Vec<[f64; 2]> = (0..ROUNDS).map(|_| [direct_port, port].map(requests_per_second)).collect();
    let ratios: Vec<f64> = pairs.iter().map(|[direct, through]| through / direct).collect();
    let direct = median(pairs.iter().map(|[direct, _]| *direct).collect());
    let peak_kib: u64 =
        shell.run(&format!("awk '/VmHWM/ {{ print $2 }}' /proc/{}/status", endpoint.id())).parse().unwrap();

    say(&format!("{name}: {direct:.0} requests/s directly; through the endpoint {ratios:.2?} of that"));
    say(&format!("  median {:.2}, peak memory {} MiB", median(ratios), peak_kib >> 10));
    signal(endpoint.id(), libc::SIGTERM);
    assert!(ends(&mut endpoint));
}

fn requests_per_second(port: u16) -> f64 {
    let length = Duration::from_secs(number("WEFT_SECONDS", 4));
    let started = Instant::now();
    let call_until_the_end = || {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_nodelay(true).unwrap();
        let mut connection = BufReader::new(stream);
        std::iter::repeat_with(|| call(&mut connection)).take_while(|()| started.elapsed() < length).count()
    };

    let answered: usize = std::thread::scope(|scope| {
        let callers: Vec<_> = (0..CALLERS).map(|_| scope.spawn(call_until_the_end)).collect();
        callers.into_iter().map(|caller| caller.join().unwrap()).sum()
    });
    answered as f64 / length.as_secs_f64()
}

fn call(connection: &mut BufReader<TcpStream>) {
    let head = format!("Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {}", REQUEST.len());
    let request = format!("POST /invocations HTTP/1.1\r\n{head}\r\n\r\n{REQUEST}");
    connection.get_mut().write_all(request.as_bytes()).unwrap();

    let lines = connection.by_ref().lines().map(|line| line.unwrap().to_lowercase());
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    assert!(head[0].starts_with("http/1.1 200"), "{head:?}");
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    connection.read_exact(&mut vec![0; length.expect("a length")]).unwrap();
}
