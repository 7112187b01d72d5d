package setupcmd

import (
	"context"
	"errors"
	"fmt"
)

// Many machines have the same host name. So a name that the operator has not typed must not evict a machine that is only restarting.

func (s *setup) named() bool { return s.p.Flags.Given("name") }

// mayReplace returns nil if the operator wants this machine to replace the silent one with its name. other describes that machine.
func (s *setup) mayReplace(ctx context.Context, other string) error {
	if s.named() {
		return nil
	}
	situation := fmt.Sprintf("the cluster has a machine with this machine's host name: %s. It does not respond, but may be down only for a moment", other)
	advice := fmt.Sprintf("To add this machine beside it, choose another name with --name. To replace it and evict it for good, give --name %s", s.self.Name)
	if s.dryRun || !s.p.CanAsk() {
		return errors.New(situation + ". " + advice)
	}
	fmt.Fprintf(s.p.Stderr, "warning: %s.\nThis machine would replace it, and evict it for good.\n", situation)
	if err := s.p.Confirm(ctx); err != nil {
		return fmt.Errorf("%w. %s", err, advice)
	}
	return nil
}

// checkReplacement is for a server on Postgres. The database does not say for how long another server has been down.
func (c *initCommand) checkReplacement(ctx context.Context) error {
	if c.founder.ReplaceCA {
		return c.confirmLostCA(ctx)
	}
	if c.founder.Existing == nil || c.earlier.enrolled {
		return nil
	}
	if old, replaces := c.founder.Existing.Named(c.self.Name); replaces {
		return c.mayReplace(ctx, old.Name+" at "+old.ForMachines())
	}
	return nil
}
