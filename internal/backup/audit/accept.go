package audit

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
)

// LossID names one loss of files. It is random, so an acceptance never covers a later loss.
type LossID uint32

func (id LossID) String() string { return fmt.Sprintf("%08x", uint32(id)) }

// ParseLossID is the inverse of LossID.String.
func ParseLossID(text string) (LossID, error) {
	n, err := strconv.ParseUint(strings.TrimSpace(text), 16, 32)
	if err != nil || n == 0 {
		return 0, fmt.Errorf("%q is not the ID of a loss: keelson status prints the whole command", text)
	}
	return LossID(n), nil
}

// mark returns the name of the file that accepts a loss of snapshots.
func (id LossID) mark() string { return "keelson-lost-" + id.String() + string(backup.Accepted) }

// PrepareAccept returns a function that accepts a loss. The store is that of a continuous backup, or "" for snapshots.
// The acceptance lies with its kind of backup, because a server's credentials may be good for only that kind.
func PrepareAccept(ctx context.Context, place backup.Target, store string, id LossID) (accept func() error, _ error) {
	if store == "" {
		all, err := source.Snapshots(ctx, place)
		if err == nil && len(all) == 0 {
			err = fmt.Errorf("%s has no snapshots. For a continuous backup, give --backup-store", place)
		}
		return func() error { return place.PutObject(ctx, id.mark(), []byte("\n")) }, err
	}
	listed, err := archive.List(ctx, place)
	if err != nil {
		return nil, err
	}
	s, err := listed.Choose(store)
	if err != nil {
		return nil, err
	}
	note := s.NewNote(s.Timelines[0], archive.Lost)
	note.Tag = uint32(id)
	return func() error { return s.Timelines[0].PutNote(ctx, place, note) }, nil
}
