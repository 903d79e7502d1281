//! Calls a function, and prints its result. The keys come from 'zmesh token NAME --curve'.
//!
//!     cargo run -- tcp://127.0.0.1:5555 add '{"a": 3, "b": 4}'
use std::{env, error::Error};
use zmesh::{block_on, AgentNetworkManager, NetworkConfig};

fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = env::args().skip(1).collect();
    let [endpoint, function, arguments]: [String; 3] =
        words.try_into().or(Err("usage: call ENDPOINT FUNCTION JSON"))?;
    let network = block_on(AgentNetworkManager::join_network(NetworkConfig::from_env([endpoint])?))?;
    println!("{}", block_on(network.call(&function, arguments.parse()?, false))?);
    Ok(())
}
