package main

import (
	"context"
	"errors"
	"fmt"
	"path"
	"strings"

	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/restore"
	"github.com/keelson-io/keelson/server/config"
)

const acceptUsage = `Usage:

  keelson backup accept (--backup-dir DIR | --backup-s3-bucket NAME) --timeline ID [flags]
  keelson backup accept (--backup-dir DIR | --backup-s3-bucket NAME) --snapshot NAME [flags]

Accept the loss of the writes that only this timeline of a continuous backup has. The server then ends the condition
buried_writes at its next listing, and a restore no longer asks. The command removes nothing. The timeline can still be restored
until it expires by --backup-keep-for. A key is needed only for a branch that keelson backup list does not show.

--snapshot does the same for a snapshot in the place, and for those that led up to it. It ends the condition buried_snapshot.

keelson backup list shows the timelines with buried writes. keelson at --timeline ID serves one, so that you can look at it first.

`

// backupAccept implements "keelson backup accept".
func (p *program) backupAccept(ctx context.Context, args []string) error {
	opts, f := config.Default(), p.flags(acceptUsage)
	s := definePlace(f, &opts)
	s.define("the timeline whose writes you give up")
	var snapshot string
	f.own("--snapshot NAME", "the snapshot whose writes you give up: its name, path or URL", &snapshot)
	f.server("--backup-s3-sse --backup-s3-sse-kms-key-id", "", &opts.BackupS3SSE, &opts.BackupS3SSEKMSKeyID)
	if err := f.parseAlone(args); err != nil {
		return err
	}
	if err := s.require(); err != nil {
		return err
	}
	switch {
	case !f.given("snapshot"):
		return p.acceptTimeline(ctx, s)
	case f.given("timeline"):
		return usageError("give --timeline or --snapshot, not both")
	}
	target, err := p.existingTarget(opts)
	if err != nil {
		return err
	}
	count, err := restore.AcceptSnapshot(ctx, target, path.Base(strings.TrimSpace(snapshot)))
	if err == nil {
		_, err = fmt.Fprintf(p.stdout, "Accepted the loss of %s. Each can be restored until it expires.\n", units.Count(count, "snapshot"))
	}
	return err
}

func (p *program) acceptTimeline(ctx context.Context, s *source) error {
	store, err := s.store(ctx, p)
	if err != nil {
		return err
	}
	identities, err := s.identities()
	if err != nil {
		return err
	}
	if err := store.FindBranches(ctx, identities); err != nil {
		return s.explain(err)
	}
	t, err := lossToAccept(store, s.timeline)
	if err != nil {
		return s.explain(err)
	}
	if !t.Noted(archive.Accepted) {
		if err := t.PutNote(ctx, s.place, store.NewNote(t, archive.Accepted)); err != nil {
			return fmt.Errorf("write to the place: %w", err)
		}
	}
	fmt.Fprintf(p.stdout, "Accepted the loss of %s. It can be restored until it expires.\n", archive.Describe([]*archive.Timeline{t}))
	if rest := store.Buried(newestWhole(store)); len(rest) > 0 && t != store.Timelines[0] {
		fmt.Fprintf(p.stdout, "Other writes are still buried, in %s.\n", archive.Describe(rest))
	}
	return nil
}

// lossToAccept returns the timeline that --timeline names.
func lossToAccept(s *archive.Store, name string) (*archive.Timeline, error) {
	top := s.Timelines[0]
	if strings.TrimSpace(name) == "" {
		if buried := s.Buried(newestWhole(s)); len(buried) > 0 {
			return nil, fmt.Errorf("name the timeline with --timeline: writes are buried in %s", archive.Describe(buried))
		}
		return nil, errors.New("no timeline has buried writes, so there is nothing to accept. For a snapshot, give --snapshot")
	}
	named, err := s.Named(name)
	switch {
	case err != nil:
		return nil, err
	case named[0] == top && !top.Contested:
		return nil, fmt.Errorf("timeline %s is the newest one. To go on with another, restore that one with keelson restore --timeline", top.ID)
	}
	return named[0], nil
}
