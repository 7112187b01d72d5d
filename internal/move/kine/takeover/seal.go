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
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// This file keeps kine from serving its old rows (T6).

// seal seals the table in Postgres, if Keelson owns it. It reads the status again, because the caller may have changed the table.
func (s *tableAndStore) seal(ctx context.Context) (err error) {
	if s.status, err = s.table.Status(ctx); err != nil || s.status.Phase != kinetable.Owned || !s.status.Exists {
		return err
	}
	if s.status.Sealed && !s.status.PartlySealed {
		return nil
	}
	return s.table.Seal(ctx)
}

// UnsealBeside leaves kine's file beside a data directory as earlier releases expect it. If the directory is not the result of a
// takeover, it does nothing. No server may run on the directory.
func UnsealBeside(ctx context.Context, dataDir string, logger *slog.Logger) error {
	dir, err := filepath.Abs(dataDir)
	if err == nil && !strings.HasSuffix(dir, Suffix) {
		dir, err = filepath.EvalSymlinks(dir)
	}
	file, beside := strings.CutSuffix(dir, Suffix)
	if err != nil || !beside {
		return err
	}
	info, err := os.Stat(file)
	kept, _ := datadir.Exists(datadir.KineRecord.In(dir))
	if errors.Is(err, fs.ErrNotExist) && !kept || err == nil && info.IsDir() {
		return nil
	}
	return Options{File: file, IfThere: true, Logger: logger}.withLock(ctx, func(s *tableAndStore) error { return s.downgradeFile(ctx) })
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
