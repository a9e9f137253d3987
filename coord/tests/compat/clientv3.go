// Checks a cluster with etcd's Go client. grpc_clients.py starts the cluster and runs this program.
//
// Usage: clientv3 CHECK HOST:PORT
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
)

var checks = map[string]func(ctx context.Context, endpoint string){
	"cancellations":  cancellations,
	"leases":         leases,
	"progress":       progress,
	"gzip":           compressed,
	"require-leader": requireLeader,
}

func main() {
	log.SetFlags(0)
	log.SetPrefix("FAILED: ")
	if len(os.Args) != 3 || checks[os.Args[1]] == nil {
		log.Fatal("usage: clientv3 CHECK HOST:PORT")
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	checks[os.Args[1]](ctx, os.Args[2])
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func connect(endpoint string, options ...grpc.DialOption) *clientv3.Client {
	config := clientv3.Config{Endpoints: []string{endpoint}, DialTimeout: time.Minute, DialOptions: options}
	// The client logs a warning for every cancelled or retried call.
	logging := zap.NewProductionConfig()
	logging.Level.SetLevel(zap.ErrorLevel)
	config.LogConfig = &logging
	return must(clientv3.New(config))
}

// parallel runs count copies of task and waits for them.
func parallel(count int, task func()) {
	var group sync.WaitGroup
	for i := 0; i < count; i++ {
		group.Add(1)
		go func() {
			defer group.Done()
			task()
		}()
	}
	group.Wait()
}

// observer counts connections, because retries can hide a reconnection. It also cancels a call once it is
// sent, if its context has a cancelWhenSent value.
type observer struct{ connections atomic.Int64 }

type cancelWhenSent struct{}

func (o *observer) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	o.connections.Add(1)
	return ctx
}

func (*observer) HandleRPC(ctx context.Context, event stats.RPCStats) {
	_, sent := event.(*stats.OutPayload)
	if cancel, ok := ctx.Value(cancelWhenSent{}).(context.CancelFunc); ok && sent {
		cancel()
	}
}

func (*observer) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }
func (*observer) HandleConn(context.Context, stats.ConnStats)                     {}

// Cancelling many calls must not affect the other calls on the connection.
func cancellations(ctx context.Context, endpoint string) {
	const rounds, gets, writers = 300, 50, 4
	var seen observer
	client := connect(endpoint, grpc.WithStatsHandler(&seen))
	var done atomic.Bool
	var puts, cancelled atomic.Int64
	get := func(ctx context.Context) {
		if _, err := client.Get(ctx, "cancellations"); err == context.Canceled {
			cancelled.Add(1)
		}
	}
	go func() {
		for round := 0; round < rounds; round++ {
			// Timing decides whether these resets arrive before the server accepts the streams.
			race, cancelAll := context.WithCancel(ctx)
			parallel(gets, func() {
				get(race)
				cancelAll()
			})
			// These resets directly follow their requests.
			parallel(gets, func() {
				call, cancel := context.WithCancel(ctx)
				defer cancel()
				get(context.WithValue(call, cancelWhenSent{}, cancel))
			})
		}
		done.Store(true)
	}()
	parallel(writers, func() {
		for !done.Load() {
			if _, err := client.Put(ctx, "cancellations", "value"); err != nil {
				log.Fatalf("a put failed after %d cancellations: %v", cancelled.Load(), err)
			}
			puts.Add(1)
		}
	})
	if seen.connections.Load() != 1 || cancelled.Load() < rounds {
		log.Fatalf("%d connections for %d cancelled gets", seen.connections.Load(), cancelled.Load())
	}
	fmt.Printf("%d puts succeeded beside %d cancelled gets\n", puts.Load(), cancelled.Load())
}

// The client renews all of its leases on one stream.
func leases(ctx context.Context, endpoint string) {
	const count, ttl, duration = 20000, 10, 25 * time.Second
	client := connect(endpoint)
	var granted, abandoned atomic.Int64
	parallel(100, func() {
		for granted.Add(1) <= count {
			renewals := must(client.KeepAlive(ctx, must(client.Grant(ctx, ttl)).ID))
			go func() {
				for range renewals {
				}
				abandoned.Add(1)
			}()
		}
	})
	time.Sleep(duration)
	alive := len(must(client.Leases(ctx)).Leases)
	if alive != count || abandoned.Load() != 0 {
		log.Fatalf("%d of %d leases are alive; the client gave up on %d", alive, count, abandoned.Load())
	}
	fmt.Printf("%d leases with a TTL of %d s are alive after %v\n", alive, ttl, duration)
}

// The client resumes a watch after its last progress, so progress must not precede the start revision.
func progress(ctx context.Context, endpoint string) {
	client := connect(endpoint)
	revision := must(client.Put(ctx, "progress", "")).Header.Revision
	start := revision + 100
	responses := client.Watch(ctx, "progress", clientv3.WithRev(start))
	requestProgress := func() {
		if err := client.RequestProgress(ctx); err != nil {
			log.Fatal(err)
		}
	}
	for revision < start {
		requestProgress()
		revision = must(client.Put(ctx, "progress", "")).Header.Revision
	}
	sawEvent := false
	for response := range responses {
		switch {
		case response.Err() != nil:
			log.Fatal(response.Err())
		case response.Header.Revision < start:
			log.Fatalf("a watch from revision %d got a response at %d", start, response.Header.Revision)
		case len(response.Events) > 0:
			if first := response.Events[0].Kv.ModRevision; first != start {
				log.Fatalf("a watch from revision %d got an event at %d", start, first)
			}
			sawEvent = true
			requestProgress()
		case sawEvent:
			fmt.Println("progress is reported from the start revision on, and not before")
			return
		}
	}
	log.Fatal("the watch ended without an event and progress")
}

func compressed(ctx context.Context, endpoint string) {
	client := connect(endpoint, grpc.WithDefaultCallOptions(grpc.UseCompressor(gzip.Name)))
	value := strings.Repeat("value", 100_000)
	lease := must(client.Grant(ctx, 600)).ID
	revision := must(client.Put(ctx, "gzip", value, clientv3.WithLease(lease))).Header.Revision
	must(client.KeepAliveOnce(ctx, lease))
	read := must(client.Txn(ctx).Then(clientv3.OpGet("gzip")).Commit()).Responses[0].GetResponseRange()
	watched := <-client.Watch(ctx, "gzip", clientv3.WithRev(revision))
	if string(read.Kvs[0].Value) != value || len(watched.Events) != 1 || string(watched.Events[0].Kv.Value) != value {
		log.Fatal("the value did not come back unchanged")
	}
	_, err := client.Put(ctx, "gzip", strings.Repeat("0", 16<<20))
	if status.Code(err) != codes.ResourceExhausted {
		log.Fatalf("a request of 16 MiB before compression returned: %v", err)
	}
	fmt.Println("compressed calls and streams work, within the size limit")
}

// The endpoint must have lost its leader.
func requireLeader(ctx context.Context, endpoint string) {
	client := connect(endpoint)
	must(client.Get(ctx, "key", clientv3.WithSerializable()))
	ctx = clientv3.WithRequireLeader(ctx)
	expect := func(call string, err error) {
		if err != rpctypes.ErrNoLeader {
			log.Fatalf("%s returned: %v", call, err)
		}
	}
	// The server's own timeout is longer, so a call that waits for a leader misses this deadline.
	soon, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	_, err := client.Put(soon, "key", "value")
	expect("a put", err)
	_, err = client.Get(ctx, "key", clientv3.WithSerializable())
	expect("a serializable get", err)
	response := <-client.Watch(ctx, "key")
	expect("a watch", response.Err())
	fmt.Println("calls that require a leader fail without one")
}
