// A gRPC client that finds the service `kv` with etcd's resolver. discovery.py runs it.
//
// For each line on stdin, it sends 20 requests and prints the ids of the nodes that responded.
//
// Usage: resolver HOST:PORT
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"sort"
	"time"

	"go.etcd.io/etcd/api/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	client := must(clientv3.New(clientv3.Config{Endpoints: os.Args[1:]}))

	// The other direction: an instance that etcd's own library stores.
	instance := endpoints.Endpoint{Addr: "10.0.0.7:80", Metadata: map[string]any{"tags": []string{"a"}}}
	if err := must(endpoints.NewManager(client, "services/go")).AddEndpoint(ctx, "services/go/1", instance); err != nil {
		log.Panic(err)
	}

	dial := func(policy string) etcdserverpb.MaintenanceClient {
		return etcdserverpb.NewMaintenanceClient(must(grpc.NewClient("etcd:///services/kv",
			grpc.WithResolvers(must(resolver.NewBuilder(client))),
			// The default, `services%2Fkv`, is not a host name, and Rust's HTTP/2 server refuses it.
			grpc.WithAuthority("kv"),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultServiceConfig(fmt.Sprintf(`{"loadBalancingPolicy":%q}`, policy)))))
	}
	// This policy compares metadata on each change, and panics if that is an object.
	must(dial("pick_first").Status(ctx, &etcdserverpb.StatusRequest{}, grpc.WaitForReady(true)))
	service := dial("round_robin")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		seen, ids := map[int]bool{}, []int{}
		for i := 0; i < 20; i++ {
			status := must(service.Status(ctx, &etcdserverpb.StatusRequest{}, grpc.WaitForReady(true)))
			if id := int(status.Header.MemberId); !seen[id] {
				seen[id], ids = true, append(ids, id)
			}
		}
		sort.Ints(ids)
		fmt.Println(ids)
	}
}
