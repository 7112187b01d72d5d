package pastcmd

import (
	"context"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/cluster/pki"
)

// planRevocations reads the revocations beside the source, and warns of their effect on the server's --pki-dir. The server itself
// reads only those in its own backup. Revocations that cannot be read do not prevent a restore.
func (r *replacement) planRevocations(ctx context.Context) error {
	o, p := &r.in.opts, r.in.p
	if o.PKIDir == "" {
		return nil
	}
	place, err := source.OpenPlaceOf(r.from)
	if err != nil || place == nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	if r.excerpts, err = pki.ReadExcerpts(ctx, place); err != nil {
		p.Warn(r.from.Name, "revoked certificates may be valid again, because their list cannot be read: "+err.Error())
	}
	dir, err := pki.Open(o.PKIDir, o.Machine)
	if err != nil {
		return fmt.Errorf("the server would not start with its pki-dir: %w", err)
	}
	for _, warning := range dir.Foresee(r.excerpts) {
		p.Warn(o.PKIDir, warning)
	}
	return nil
}

// heedRevocations applies the revocations that the plan has shown. It is called when the store is restored, and the server still stopped.
func (r *replacement) heedRevocations() {
	o := &r.in.opts
	if len(r.excerpts) == 0 {
		return
	}
	dir, err := pki.Open(o.PKIDir, o.Machine)
	if err == nil {
		err = dir.Heed(r.excerpts)
	}
	if err != nil {
		r.in.p.Warn(o.PKIDir, "revoked certificates may be valid again, because their list cannot be saved: "+err.Error())
	}
}
