package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/admin/adminpb"
	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/base/units"
)

const storeRecoverUsage = `Usage:

  keelson store recover [NAME…] [flags]

Bring back the stores of a lost host, or only the named ones. Start a new host with the old one's flags first. Each store gets its
ID, settings, state and newest data from the backup. It admits no client until its data are complete.

The old host must be gone, because the stores go on in their old folders. The command first watches the backup for about two of its
intervals, at most 150 s, and refuses if it changes. An idle host goes unnoticed. For a drill, use --dry-run or a copy of the backup.

The command changes no store that the host has, so you can run it again. If a store fails, the others go on, and it exits with 1.

`

func (p *program) storeRecover(ctx context.Context, args []string) (err error) {
	c, r, f := &storeClient{timeout: 24 * time.Hour}, new(adminpb.StoreRecoverRequest), p.flags(storeRecoverUsage)
	var identityFile string
	var asJSON bool
	f.server("--backup-identity-file FILE", "the secret key of an encrypted backup, unless the host has it", &identityFile)
	f.own("--accept-loss", "go on if that passes over newer data. A store without a continuous backup becomes empty and suspended", &r.AcceptLoss)
	f.own("--dry-run", "list and check the stores in the backup, and change nothing", &r.DryRun)
	f.json("print the result as JSON", &asJSON)
	c.defineAll(f)
	if r.Names, err = f.parse(args); err != nil {
		return err
	}
	if err := c.choose(f); err != nil {
		return err
	}
	keys, err := p.identities(identityFile)
	if err != nil {
		return err
	}
	for _, key := range keys {
		r.Identities += fmt.Sprintln(key)
	}
	return c.call(ctx, func(ctx context.Context, _ adminpb.StoresClient) error {
		stream, err := adminpb.NewStoreDataClient(c.conn).Recover(ctx, r)
		stores, failed := []any{}, 0
		for err == nil {
			var s *adminpb.StoreRecoverResponse
			if s, err = stream.Recv(); err != nil {
				break
			}
			if stores = append(stores, recoveredAsJSON(r, s)); s.Error != "" {
				failed++
			}
			if !asJSON {
				_, err = fmt.Fprintln(p.stdout, recoveredLines(r, s))
			}
		}
		switch {
		case status.Code(err) == codes.Unimplemented:
			return errors.New("this host cannot recover stores: upgrade it")
		case !errors.Is(err, io.EOF):
			return err
		case asJSON:
			if err := writeJSON(p.stdout, map[string]any{"stores": stores}); err != nil {
				return err
			}
		}
		if failed > 0 {
			return fmt.Errorf("%d of %s cannot be recovered", failed, units.Count(len(stores), "store"))
		}
		return nil
	})
}

func recoveredAsJSON(r *adminpb.StoreRecoverRequest, s *adminpb.StoreRecoverResponse) map[string]any {
	return map[string]any{
		"name": s.Name, "id": s.Id, "state": s.State, "changed": s.Data != nil && !r.DryRun, "error": s.Error, "keys": s.Data.GetKeys(),
		"revision": s.Data.GetRevision(), "source_revision": s.Data.GetSourceRevision(), "notes": append([]string{}, s.Data.GetNotes()...),
	}
}

func recoveredLines(r *adminpb.StoreRecoverRequest, s *adminpb.StoreRecoverResponse) string {
	outcome := "recovered"
	switch {
	case s.Error != "":
		return escapeControls(fmt.Sprintf("%s: FAILED, with the folder %s: %s", s.Name, s.Id, s.Error))
	case s.Data == nil:
		return escapeControls(s.Name + ": the host has it already")
	case r.DryRun:
		outcome = "can be recovered"
	}
	text := escapeControls(fmt.Sprintf("%s: %s from the folder %s, %s, %s", s.Name, outcome, s.Id, s.State, units.Count(s.Data.Keys, "key")))
	if s.Data.SourceRevision > 0 {
		text += fmt.Sprint(", ", archive.Point{Revision: s.Data.SourceRevision, Time: time.UnixMilli(s.Data.SourceUnixMs)})
	}
	for _, note := range s.Data.Notes {
		text += "\n  " + escapeControls(note)
	}
	return text
}
