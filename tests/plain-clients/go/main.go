// Writes new keys until its input ends, and prints each acknowledged one. Usage: load SERVICE_CONFIG ADDRESS...
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"

	"plainclient/kv"
)

const writerCount = 16

func main() {
	serviceConfig, err := os.ReadFile(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	conn, err := connect(os.Args[2:], string(serviceConfig), grpc.WithInsecure())
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	client := kv.NewKvClient(conn)

	var isOver atomic.Bool
	var lastKey atomic.Uint64
	var writers sync.WaitGroup
	for writer := 0; writer < writerCount; writer++ {
		writers.Add(1)
		go func() {
			defer writers.Done()
			for !isOver.Load() {
				key := fmt.Sprintf("go/%d", lastKey.Add(1))
				if _, err := client.Put(context.Background(), &kv.PutRequest{Key: key}); err != nil {
					log.Fatalf("%s: %v", key, err)
				}
				fmt.Println(key)
			}
		}()
	}
	if _, err := io.Copy(io.Discard, os.Stdin); err != nil {
		log.Fatal(err)
	}
	isOver.Store(true)
	writers.Wait()
}
