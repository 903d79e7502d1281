//! A member of a durable queue group, which loses no durable order when it or its node crashes.
//!
//!     cargo run --bin packer -- tcp://127.0.0.1:5555
use std::{env, time::Duration};
use zmesh::{AgentNetworkManager, NetworkConfig, SubscribeOptions};

fn main() -> zmesh::Result<()> {
    zmesh::block_on(async {
        let network = AgentNetworkManager::join_network(NetworkConfig::from_env(env::args().skip(1))?).await?;
        let options = SubscribeOptions { queue: Some("packers"), durable: true, ..Default::default() };
        let orders = network.subscribe("orders", options).await?;
        println!("subscribed");
        loop {
            let order = orders.receive(Duration::MAX).await?;
            println!("packed {}", order.payload);
            if let Err(error) = order.ack().await {
                eprintln!("the order may come again: {error}");
            }
        }
    })
}
