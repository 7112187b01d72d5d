package embed_test

import (
	"context"
	"fmt"
	"log/slog"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/embed"
)

func Example() {
	ctx := context.Background()
	srv, err := embed.Start(ctx, embed.Config{Memory: true, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		panic(err)
	}
	defer srv.Close()
	client, err := clientv3.New(srv.ClientConfig())
	if err != nil {
		panic(err)
	}
	defer client.Close()
	resp, err := client.Put(ctx, "greeting", "hello")
	if err != nil {
		panic(err)
	}
	fmt.Println("revision", resp.Header.Revision)
	// Output: revision 2
}
