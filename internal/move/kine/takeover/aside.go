package takeover

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"

	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/mirror"
	"github.com/keelson-io/keelson/internal/move/kine/statefile"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog"
)

// This file reads the stores that were set aside. A new store must not reuse their revisions, and they may have a file's last writes.

// records returns the records of the store and of those that were set aside from its place, by the suffix of their directory.
func (s *tableAndStore) records() map[string]record {
	all := map[string]record{}
	entries, _ := os.ReadDir(filepath.Dir(s.File)) // the caller has just taken the lock there
	for _, e := range entries {
		if suffix, ok := strings.CutPrefix(e.Name(), filepath.Base(s.dataDir())); ok && (suffix == "" || suffix[0] == '-') {
			all[suffix], _ = readRecord(s.dataDir() + suffix) // a damaged store must not prevent the restore that replaces it
		}
	}
	return all
}

// highestRevision returns the highest revision that a store in this place is known to have reached.
func (s *tableAndStore) highestRevision() (highest int64) {
	for _, r := range s.records() {
		highest = max(highest, r.Revision)
	}
	return highest
}

// completeFile adds the last writes to a file that is not a copy, but the very file that a killed server has left. A host may move that
// file away and later back, as vCluster does after a failed restore. The store with those writes has been set aside in between.
func (s *tableAndStore) completeFile(ctx context.Context) error {
	for suffix, r := range s.records() {
		keptByIt := r.Phase == statefile.Keeping && s.facts.Stamp.Reaches(r.Stamp)
		wasKilled := s.marks.Top == 0 // a clean stop would have opened the file for kine
		isNoCopy := r.File.Inode == statFile(s.File).Inode
		givenUp := !strings.HasPrefix(suffix, replacedMark) // the operator has given up a store that Release has set aside
		if !keptByIt || !wasKilled || !isNoCopy || givenUp {
			continue
		}
		s.Logger.Info("the file is the one that a killed server has left, so it gets that server's last writes", "store", s.dataDir()+suffix)
		if err := s.completeFrom(ctx, s.dataDir()+suffix); err != nil {
			s.Logger.Warn("the file may lack the last writes of a store that is set aside", "store", s.dataDir()+suffix, "error", err)
		}
		return s.look(ctx)
	}
	return nil
}

func (s *tableAndStore) completeFrom(ctx context.Context, dataDir string) (err error) {
	quiet := slog.New(slog.DiscardHandler)
	log, err := datastore.Open(ctx, config.Options{DataDir: dataDir}, quiet, true)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, log.Close()) }()
	store, err := sqllog.Open(ctx, sqllog.Options{Log: log, Logger: quiet})
	if err != nil {
		return err
	}
	defer store.Close()
	if store.Index().Lineage().Judge(lineage.ParsePoint(s.marks.Point)) != lineage.Has {
		return nil
	}
	return s.table.Update(ctx, s.marks, func(u *kinetable.Update) error {
		_, err := mirror.Write(ctx, u, mirror.Source{Index: store.Index, Values: store.PastValues}, nil)
		return err
	})
}
