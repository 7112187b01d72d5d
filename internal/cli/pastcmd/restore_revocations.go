package pastcmd

import (
	"context"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/internal/past/source"
	"github.com/keelson-io/keelson/internal/service/pki"
)

// heedRevocations applies the revocations beside the source to the stopped server's --pki-dir. The server itself reads only those
// in its own backup. Revocations that cannot be read do not prevent a restore.
func (r *replacement) heedRevocations(ctx context.Context) error {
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
	excerpts, err := pki.ReadExcerpts(ctx, place)
	if err != nil {
		p.Warn(r.from.Name, "revoked certificates may be valid again, because their list cannot be read: "+err.Error())
	}
	dir, err := pki.Open(o.PKIDir, o.Machine)
	if err != nil {
		return fmt.Errorf("the server would not start with its pki-dir: %w", err)
	}
	warning, err := dir.Heed(excerpts)
	if warning != "" {
		p.Warn(o.PKIDir, warning)
	}
	return err
}
