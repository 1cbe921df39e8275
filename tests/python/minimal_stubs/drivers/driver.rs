//! Replaces `main` of the minimal program. See driver.py.

async fn run(locks: Locks, key: String, rounds: u32, gate: tokio::sync::watch::Receiver<bool>) -> Result<(), Error> {
    for _ in 0..rounds {
        let (name, mut gate) = (key.clone(), gate.clone());
        let work = async move |token: u64| {
            println!("enter {name} {token}");
            drop(gate.wait_for(|is_open| *is_open).await);
            tokio::task::yield_now().await;
            println!("leave {name}");
            if name == "failing" { Err("the work failed") } else { Ok(()) }
        };
        with_lock(locks.clone(), &key, work).await??;
    }
    Ok(())
}

#[tokio::main(worker_threads = 4)]
async fn main() -> Result<(), Error> {
    let locks = Locks::connect("http://127.0.0.1:8476").await?;
    let (open, gate) = tokio::sync::watch::channel(false);
    let mut tasks = Vec::new();
    for line in std::io::stdin().lines() {
        match *Vec::from_iter(line?.split(' ')) {
            ["lock", key, rounds] => {
                let task = tokio::spawn(run(locks.clone(), key.to_owned(), rounds.parse()?, gate.clone()));
                tasks.push(task.abort_handle());
                tokio::spawn(async {
                    match task.await {
                        Ok(Ok(())) => println!("done ok"),
                        failure => println!("done failed {failure:?}"),
                    }
                });
            }
            ["open"] => open.send(true)?,
            _ => tasks.iter().skip(1).for_each(tokio::task::AbortHandle::abort),
        }
    }
    Ok(())
}
