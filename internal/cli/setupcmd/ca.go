package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/migrate"
)

// This file has what follows from the CA of --ca.

// checkCA gives the founder the revocations in --backup-to and --from, and lets it judge the CA.
func (c *initCommand) checkCA(ctx context.Context) error {
	if c.founder.CA == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, placeTime)
	defer cancel()
	read := func(place backup.Target) error {
		found, err := pki.ReadExcerpts(ctx, place)
		c.founder.Excerpts = append(c.founder.Excerpts, found...)
		return err
	}
	if p := c.backupPlace(); !p.isMissing() {
		if err := c.openAsService(p, read); err != nil {
			return fmt.Errorf("the revoked certificates in %v cannot be read: %w", p, err)
		}
	}
	switch err := c.openSourcePlace(read); {
	case errors.Is(err, fs.ErrPermission): // the credentials may be good for only one snapshot
		c.p.Warn("--from", "certificates that the earlier cluster had revoked may be valid again: "+err.Error())
	case err != nil:
		return fmt.Errorf("--from: the revoked certificates cannot be read: %w", err)
	}
	warnings, err := c.founder.CheckCA(ctx)
	for _, text := range warnings {
		c.p.Warn("--ca", text)
	}
	return err
}

// openSourcePlace calls fn with the backup destination that --from is, or lies in. It does nothing for any other source.
func (c *initCommand) openSourcePlace(fn func(backup.Target) error) error {
	if c.source.from == "" {
		return nil
	}
	from, err := migrate.ParseSource(c.source.from)
	if err != nil || from.Kind != migrate.Backup && from.Kind != migrate.Snapshot {
		return err
	}
	place, err := source.OpenPlaceOf(source.Options{Name: from.Where, Access: c.sourceAccess(), Machine: c.p.Machine})
	if err != nil || place == nil {
		return err
	}
	return fn(place)
}

// certifiedAddress returns the address at which this machine reaches its server. That is the loopback address, unless the CA forbids it.
func (s *setup) certifiedAddress() address {
	near := s.at.fromHere()
	pair, err := pemfile.LoadKeyPair(filepath.Join(s.place.PKIDir, trust.ServerFile), filepath.Join(s.place.PKIDir, trust.KeyFile))
	if err == nil && pair.Leaf.VerifyHostname(near.host) != nil {
		return s.at
	}
	return near
}
