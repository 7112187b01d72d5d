package setupcmd

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/node/datastore"
)

// This file is for a store in Postgres whose machines and CA are all lost. init then creates a new CA, and evicts every
// recorded machine for good. That would lock a living cluster out, so it needs a database without a running server, and a confirmation.

const giveTheCA = "Copy " + trust.SignerFile + " from one of its machines, and give that file as --ca"

// checkLostCA lets the founder replace the store's CA if none was given, and none of the store's servers runs.
func (c *initCommand) checkLostCA(ctx context.Context) error {
	if c.founder.Existing == nil || c.founder.CA != nil || c.earlier.enrolled {
		return nil
	}
	c.founder.ReplaceCA = true
	switch running, err := c.countServers(ctx); {
	case err != nil:
		return fmt.Errorf("the database cannot say which servers use it: %w", err)
	case running > 0:
		return fmt.Errorf("the store in this database has a CA already, and a server has used it within the last %v. %s", drivers.PresenceTTL, giveTheCA)
	}
	return nil
}

// countServers asks the database, which also knows the servers that this machine cannot reach.
func (s *setup) countServers(ctx context.Context) (n int, _ error) {
	ctx, cancel := context.WithTimeout(ctx, placeTime)
	defer cancel()
	err := s.service.act(func() error {
		log, err := datastore.OpenExisting(ctx, s.opts, slog.New(slog.DiscardHandler))
		if err != nil {
			return err
		}
		defer log.Close()
		alive, err := log.(drivers.Shared).Announce(ctx, drivers.Server{Leaving: true}) // that adds no server
		n = len(alive)
		return err
	})
	return n, err
}

// confirmLostCA says what a new CA means, and asks.
func (c *initCommand) confirmLostCA(ctx context.Context) error {
	c.p.Note(
		"The store in this database has a CA, but --ca was not given. None of its servers is running: "+trust.Names(c.founder.Existing.List())+".",
		"If one of those machines or a copy of "+trust.SignerFile+" is left, give that file as --ca instead.",
		"Otherwise this command creates a new CA, and keeps all data. It evicts those machines for good, and each client needs a new certificate.")
	if c.dryRun || c.source.yes {
		return nil
	}
	if err := c.p.Confirm(ctx); err != nil {
		return err
	}
	return c.checkLostCA(ctx) // a server may have started while the question was open
}
