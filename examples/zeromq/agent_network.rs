//! An agent that translates, until it gets the broadcast "wrap up". docs/guides/other-languages.md explains the keys,
//! and has a Python agent to talk to.
//!
//!     cargo run --bin agent_network -- tcp://desk:5555 tcp://rack:5555
use std::{env, time::Duration};
use zmesh::{AgentMessage, AgentNetworkManager, Delivery, DistributedState, MessageType, NetworkConfig, Payload};

async fn translate(network: &AgentNetworkManager, message: Delivery<AgentMessage>) -> zmesh::Result<()> {
    let answer = Payload::bytes("bonjour");
    if message.message_type == MessageType::Query {
        return message.reply(answer).await;
    }
    network.sync_state(&DistributedState::new("greetings/fr", 3, "bonjour")).await?;
    network.send_message(&AgentMessage::new(3, Some(message.from_agent), answer)).await?;
    network.broadcast_message(3, Payload::bytes("translated")).await?;
    message.ack().await
}

fn main() -> zmesh::Result<()> {
    zmesh::block_on(async {
        let network = AgentNetworkManager::join_network(NetworkConfig::from_env(env::args().skip(1))?).await?;
        let agent = network.register_agent(3, &["translate"], &[("language", "fr")]).await?;
        println!("registered as agent 3");
        loop {
            let message = agent.receive(Duration::MAX).await?;
            println!("got {} from agent {}", message.payload, message.from_agent);
            if message.to_agent.is_some() {
                translate(&network, message).await.unwrap_or_else(|error| eprintln!("{error}"));
            } else if message.payload.to_string() == "wrap up" {
                return network.leave_network().await;
            }
        }
    })
}
