//! Calls a function, and prints its result or each item of its stream. The keys come from 'zmesh token NAME --curve'.
//!
//!     cargo run -- tcp://127.0.0.1:5555 add '{"a": 3, "b": 4}'
use std::{env, error::Error};

const REQUEST: &[u8] = b"\x01";
const FINAL: &[u8] = b"\x03";

fn key(variable: &str) -> Result<Vec<u8>, Box<dyn Error>> {
    let text = env::var(variable).or(Err("set the variables that 'zmesh token NAME --curve' prints"))?;
    Ok(zmq::z85_decode(&text)?)
}

fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = env::args().skip(1).collect();
    let [endpoint, function, arguments]: [String; 3] = words.try_into().or(Err("usage: call ENDPOINT FUNCTION JSON"))?;

    let socket = zmq::Context::new().socket(zmq::DEALER)?;
    socket.set_curve_serverkey(&key("CURVE_SERVERKEY")?)?;
    socket.set_curve_publickey(&key("CURVE_PUBLICKEY")?)?;
    socket.set_curve_secretkey(&key("CURVE_SECRETKEY")?)?;
    socket.set_rcvtimeo(35_000)?;
    socket.set_linger(0)?;
    socket.connect(&endpoint)?;
    socket.send_multipart([b"MDPC02", REQUEST, function.as_bytes(), arguments.as_bytes()], 0)?;

    loop {
        // The frames are the header, PARTIAL or FINAL, the function, and then a value or the three frames of an error.
        let frames = socket.recv_multipart(0).or(Err("no reply: check the endpoint and the keys"))?;
        let text = String::from_utf8_lossy(&frames[frames.len() - 1]);
        if frames.len() > 4 {
            return Err(text.into());
        }
        if !text.is_empty() {
            println!("{text}");
        }
        if frames[1] == FINAL {
            return Ok(());
        }
    }
}
