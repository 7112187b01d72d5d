// Distro is a test program that uses kine's packages in the same way as "k3s --kine-tls". Each run adds one key.
// It must build unchanged against kine and against embed/kine/replace.
//
//	distro DIR ENDPOINT CERT KEY [wait]
//
// An empty ENDPOINT selects SQLite, with the parameters that kubesolo uses.
// With "wait", the second server starts only after the first has stopped. k3s does not wait.
//
// Two more forms use kine as kubesolo does. One serves until SIGTERM without a WaitGroup, and the other tries a copy of the file.
//
//	distro serve FILE
//	distro try FILE
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/k3s-io/kine/pkg/app"
	"github.com/k3s-io/kine/pkg/client"
	"github.com/k3s-io/kine/pkg/drivers"
	"github.com/k3s-io/kine/pkg/drivers/generic"
	"github.com/k3s-io/kine/pkg/drivers/sqlite"
	"github.com/k3s-io/kine/pkg/endpoint"
	"github.com/k3s-io/kine/pkg/tls"
	"github.com/prometheus/client_golang/prometheus"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

func serve(file string) {
	ctx, cancel := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer cancel()
	config := app.Config(nil)
	config.Endpoint = "sqlite://" + file + "?" + sqlite.DefaultParams
	fmt.Println("Kine available at", must(endpoint.Listen(ctx, config)).Endpoints)
	<-ctx.Done()
}

func try(file string) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	_, opened, err := sqlite.NewVariant(ctx, &wg, "sqlite3", &drivers.Config{DataSourceName: file + "?" + sqlite.DefaultParams})
	check(err)
	var rows, revision int64
	check(opened.DB.QueryRowContext(ctx, "SELECT COUNT(*), MAX(id) FROM kine").Scan(&rows, &revision))
	must(opened.DB.ExecContext(ctx, "PRAGMA wal_checkpoint(TRUNCATE)"))
	cancel()
	wg.Wait()
	check(opened.DB.Close())
	fmt.Printf("the copy is at revision %d\n", revision)
}

func main() {
	if run := map[string]func(string){"serve": serve, "try": try}[os.Args[1]]; run != nil {
		run(os.Args[2])
		return
	}
	check(os.Chdir(os.Args[1]))
	config := app.Config([]string{"--listen-address=" + endpoint.KineSocket, "--emulated-etcd-version=3.6.7", "--compact-interval=0s"})
	config.Endpoint = cmp.Or(os.Args[2], "sqlite://state.db?"+sqlite.DefaultParams)
	config.WaitGroup = new(sync.WaitGroup)
	config.ConnectionPoolConfig = generic.ConnectionPoolConfig{MaxIdle: 5, MaxOpen: 5}
	config.PeerConfig, config.S3Config = drivers.PeerConfig{}, drivers.S3Config{}
	fmt.Println("parameters:", sqlite.DefaultParams)

	// The first server runs without TLS, because k3s keeps the certificates in the store and must read them first.
	ctx, cancel := context.WithCancel(context.Background())
	plain := must(endpoint.Listen(ctx, config))
	c := must(client.New(endpoint.ETCDConfig{Endpoints: []string{"unix://kine.sock"}}))
	runs := must(c.List(ctx, "/runs/", 0))
	for _, v := range runs {
		if string(v.Data) != fmt.Sprint(v.Modified) {
			panic(fmt.Sprintf("%s has moved from revision %s to %d", v.Key, v.Data, v.Modified))
		}
	}
	key := fmt.Sprint("/runs/", len(runs))
	check(c.Create(ctx, key, nil))
	check(c.Close())
	cancel()
	if slices.Contains(os.Args[5:], "wait") {
		config.WaitGroup.Wait()
	}

	ctx, cancel = context.WithCancel(context.Background())
	config.MetricsRegisterer = prometheus.DefaultRegisterer
	config.ServerTLSConfig = tls.Config{CAFile: os.Args[3], CertFile: os.Args[3], KeyFile: os.Args[4]}
	secure := must(endpoint.Listen(ctx, config))
	must(secure.TLSConfig.ClientConfig())
	must(prometheus.DefaultGatherer.Gather())

	// Like k3s, copy the running server's address and TLS settings into the configuration.
	// With this configuration, endpoint.Listen starts no new server.
	config.Endpoint, config.BackendTLSConfig = strings.Join(secure.Endpoints, ","), secure.TLSConfig
	c = must(client.New(must(endpoint.Listen(ctx, config))))
	check(c.Create(ctx, "/scratch", nil))
	rev := must(c.Get(ctx, "/scratch")).Modified
	check(c.Delete(ctx, "/scratch", rev))
	if _, err := c.Get(ctx, "/scratch"); !errors.Is(err, client.ErrNotFound) {
		panic(fmt.Sprint("a deleted key gave the error ", err))
	}
	check(c.Put(ctx, key, fmt.Append(nil, rev+2)))
	must(c.Compact(ctx, rev))
	fmt.Printf("earlier runs: %d; %v %v; elect: %v; %v; %v; %v\n", len(runs), plain.Endpoints, secure.Endpoints, secure.LeaderElect,
		c.Create(ctx, key, nil), c.Update(ctx, key, 1, nil), c.Put(ctx, "/scratch", nil))
	check(c.Close())
	cancel()
	config.WaitGroup.Wait()
}
