// Command pg starts an empty PostgreSQL server and prints its URL. The server is stopped on a signal or when stdin closes.
// Tests in other Go modules can run this command instead of importing package pg, and so avoid this module's dependencies.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"

	"github.com/keelson-io/keelson/test/kit/pg"
)

func main() {
	durable := flag.Bool("durable", false, "with PostgreSQL's defaults for durability, not without fsync")
	flag.Parse()
	if err := run(*durable); err != nil {
		fmt.Fprintln(os.Stderr, "pg:", err)
		os.Exit(1)
	}
}

func run(durable bool) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	s, err := pg.Start(ctx, pg.Options{Durable: durable})
	if err != nil {
		return err
	}
	fmt.Println(s.URL("postgres"))
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin) // treat a read error like EOF
		stop()
	}()
	<-ctx.Done()
	return s.Close()
}
