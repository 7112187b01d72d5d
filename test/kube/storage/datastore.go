package storage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync"

	"github.com/keelson-io/keelson/test/kit/child"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// Datastore is a named store in a database. The zero value means that a server uses its data directory.
type Datastore struct{ URL, Name string }

// Flags returns the server flags that select d.
func (d Datastore) Flags() []string {
	if d.URL == "" {
		return nil
	}
	return []string{"--datastore=" + d.URL, "--datastore-name=" + d.Name}
}

// database is the PostgreSQL server that all tests in this process share.
var database struct {
	sync.Mutex
	url   string
	names int
}

// Postgres returns a new, empty datastore. The first call starts a PostgreSQL server, which exits with this process.
func Postgres(ctx context.Context) (Datastore, error) {
	database.Lock()
	defer database.Unlock()
	if database.url == "" {
		if err := startPostgres(ctx); err != nil {
			return Datastore{}, fmt.Errorf("start PostgreSQL: %w", err)
		}
	}
	database.names++
	return Datastore{database.url, fmt.Sprintf("test_%d", database.names)}, nil
}

// startPostgres runs the command test/kit/pg/cmd/pg. That command is killed when this process exits, and takes its server along.
func startPostgres(ctx context.Context) error {
	binary, err := launch.Find("pg")
	if err != nil {
		return err
	}
	cmd := exec.Command(binary)
	if _, err := cmd.StdinPipe(); err != nil { // the command stops at the end of its stdin, and cmd keeps this pipe open
		return err
	}
	p, err := child.Start(cmd, child.Options{OwnGroup: true})
	if err != nil {
		return err
	}
	err = p.Await(ctx, "its URL", func(context.Context) error {
		url, _, complete := strings.Cut(p.Output(), "\n")
		if !complete || !strings.HasPrefix(url, "postgres://") {
			return errors.New("it was not printed")
		}
		database.url = url
		return nil
	})
	if err != nil {
		p.Kill()
	}
	return err
}

// fromEnvironment returns the default datastore, which STORAGE_DATASTORE selects.
func fromEnvironment(ctx context.Context) (Datastore, error) {
	switch where := os.Getenv("STORAGE_DATASTORE"); where {
	case "", "sqlite":
		return Datastore{}, nil
	case "postgres":
		return Postgres(ctx)
	default:
		return Datastore{}, fmt.Errorf("STORAGE_DATASTORE=%s is neither sqlite nor postgres", where)
	}
}
