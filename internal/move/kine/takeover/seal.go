package takeover

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
)

// This file keeps kine from serving its old rows (T6).

// seal seals the table, if Keelson owns it. It reads the status again, because the caller may have changed the table.
func (s *tableAndStore) seal(ctx context.Context) (err error) {
	if s.status, err = s.table.Status(ctx); err != nil || s.status.Phase != kinetable.Owned || !s.status.Exists {
		return err
	}
	if s.status.Sealed && !s.status.PartlySealed {
		return nil
	}
	return s.alter(ctx, s.table.Seal)
}

// alter calls change, which writes kine's database. The next start will not take that for the work of another program.
func (s *tableAndStore) alter(ctx context.Context, change func(context.Context) error) error {
	if s.File == "" {
		return change(ctx)
	}
	n, err := s.compareFile(ctx)
	if err != nil {
		return err
	}
	serial, err := s.table.Serial(ctx)
	if err != nil {
		return err
	}
	// The serial number comes first, so that a crash after the change looks like an interrupted note. But a copy must stay recognisable.
	if n.Found != putBack {
		if err := s.table.SetSerial(ctx, serial+1); err != nil {
			return err
		}
	}
	if err := change(ctx); err != nil {
		return err
	}
	s.warnUnnoted(s.advanceSerial(ctx, n))
	return nil
}

// UnsealBeside lets earlier releases read and release the table from which a data directory was made. If there is none, it does nothing.
// No server may run on the directory.
func UnsealBeside(ctx context.Context, dataDir string, logger *slog.Logger) error {
	dir, err := filepath.Abs(dataDir)
	if err == nil && !strings.HasSuffix(dir, Suffix) {
		dir, err = filepath.EvalSymlinks(dir)
	}
	file, beside := strings.CutSuffix(dir, Suffix)
	if err != nil || !beside {
		return err
	}
	if info, err := os.Stat(file); errors.Is(err, fs.ErrNotExist) || err == nil && info.IsDir() {
		return nil
	}
	return Options{File: file, IfThere: true, Logger: logger}.withLock(ctx, func(s *tableAndStore) error {
		if !s.status.Sealed {
			return nil
		}
		return s.alter(ctx, s.table.Unseal)
	})
}

// UnsealInDatabase is like UnsealBeside, for a store in Postgres. The store's name selects the table, and the search path is ignored.
func UnsealInDatabase(ctx context.Context, store postgres.Options) error {
	config, err := store.ConnConfig()
	if err != nil {
		return err
	}
	table, err := kinetable.Connect(ctx, store.URL, config)
	if err != nil {
		return err
	}
	defer table.Close()
	sealed, err := table.SealedSchemas(ctx)
	if err != nil {
		return err
	}
	for _, kineSchema := range sealed {
		// Choose the store as a server with this search path does.
		s := &tableAndStore{Options: Options{Postgres: store}, status: kinetable.Status{Exists: true, Schema: kineSchema}}
		found, err := s.findSchema(ctx)
		if err == nil && found.name() == store.Name {
			err = table.UnsealSchema(ctx, kineSchema)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
