package datacmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// warnOfCertificates prints a warning if a put in the log has a certificate's name.
func warnOfCertificates(ctx context.Context, p *command.Program, log drivers.Log) error {
	found := errors.New("found")
	err := log.Scan(ctx, drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		for i := range entries {
			if entries[i].Kind != mvcc.KindPutBy {
				continue
			}
			if r, err := mvcc.Decode(&entries[i]); err != nil || r.Certificate != "" {
				return cmp.Or(err, found)
			}
		}
		return nil
	})
	if !errors.Is(err, found) {
		return err
	}
	fmt.Fprintln(p.Stderr, "warning: this store was written with --history-certificate-names. A version of Keelson without authentication refuses it: "+
		"to go back that far, save a snapshot with this version, and restore it with that one.")
	return nil
}
