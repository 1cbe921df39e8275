// Replaces `main` of the minimal program. See driver.py.
package main

func run(ctx context.Context, locks v1.LockServiceClient, key string, rounds int, gate <-chan struct{}) {
	work := func(token uint64) error {
		fmt.Println("enter", key, token)
		<-gate
		fmt.Println("leave", key)
		if key == "failing" {
			return errors.New("the work failed")
		}
		return nil
	}
	for range rounds {
		if err := withLock(ctx, locks, key, work); err != nil {
			fmt.Printf("done failed %q\n", err)
			return
		}
	}
	fmt.Println("done ok")
}

func main() {
	channel, err := grpc.NewClient("127.0.0.1:8476", grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	gate := make(chan struct{})
	cancellable, cancel := context.WithCancel(context.Background())
	defer cancel()

	ctx := context.Background()
	for {
		var command, key string
		var rounds int
		fmt.Scanln(&command, &key, &rounds)
		switch command {
		case "lock":
			go run(ctx, v1.NewLockServiceClient(channel), key, rounds, gate)
			ctx = cancellable
		case "open":
			close(gate)
		case "cancel":
			cancel()
		default:
			return
		}
	}
}
