//! The Rust client of perf/gateway.py, with the arguments of the C client there.
//!
//!     sends ENDPOINT SERVER_KEY PUBLIC_KEY SECRET_KEY send IN_FLIGHT BATCH
//!
//! For each count that it reads from standard input, it sends that many messages of 64 bytes to agent 7, and prints
//! the seconds that they took. One reply confirms BATCH sends.
use std::task::{Context, Poll};
use std::{collections::VecDeque, env, error::Error, future::Future, io, pin::Pin, time::Instant};
use zmesh::{block_on, AgentMessage, AgentNetworkManager, Endpoint, NetworkConfig, Payload};

/// Polls a future once, which starts its call. A runtime's `spawn` or `buffered` would do the same.
struct Start<'a, F>(Pin<&'a mut F>);

impl<F: Future> Future for Start<'_, F> {
    type Output = Poll<F::Output>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context) -> Poll<Self::Output> {
        Poll::Ready(self.0.as_mut().poll(context))
    }
}

async fn send_all(network: &AgentNetworkManager, count: usize, limit: usize, batch: usize) -> zmesh::Result<()> {
    let messages = vec![AgentMessage::new(0, Some(7), Payload::bytes([b'x'; 64])); batch];
    let mut in_flight = VecDeque::new();
    for sent in (0..count).step_by(batch) {
        let mut send = Box::pin(network.send_messages(&messages[..batch.min(count - sent)]));
        match Start(send.as_mut()).await {
            Poll::Ready(result) => result?,
            Poll::Pending => in_flight.push_back(send),
        }
        if in_flight.len() * batch >= limit {
            in_flight.pop_front().unwrap().await?;
        }
    }
    for send in in_flight {
        send.await?;
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = env::args().skip(1).collect();
    let words: [String; 7] = words.try_into().or(Err("usage: sends ENDPOINT KEY KEY KEY send IN_FLIGHT BATCH"))?;
    let [address, server_key, public_key, secret_key, _, in_flight, batch] = words;
    let config = NetworkConfig::new(vec![Endpoint { address, server_key, public_key, secret_key }]);
    let network = block_on(AgentNetworkManager::join_network(config))?;
    for count in io::stdin().lines() {
        let start = Instant::now();
        block_on(send_all(&network, count?.parse()?, in_flight.parse()?, batch.parse()?))?;
        println!("{}", start.elapsed().as_secs_f64());
    }
    Ok(())
}
