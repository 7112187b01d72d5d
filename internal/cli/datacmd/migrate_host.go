package datacmd

import (
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/migrate"
)

// defineHosted defines the flags that move a customer into a store of a host.
func (c *migrateCommand) defineHosted(f *command.Flags) {
	o := &c.opts
	f.Own("--prefix PREFIX", "copy only the current keys under this prefix, with their revisions and leases. The user needs permissions only for this prefix", &o.Prefix)
	f.Own("--new-prefix PREFIX", "the prefix that replaces --prefix in the target, such as /registry/", &o.NewPrefix)
	f.Server("--admin-socket PATH", "for store:NAME: the host's private socket", &c.host.Socket)
	f.Own("--to-host URL[,…]", "for store:NAME: the host's URLs, instead of its socket. Give an administrator's --to-cert and --to-key", &c.host.Endpoints)
	f.Own("--replace", "for store:NAME: replace its keys and users. The host keeps the old data for a day", &o.Replace)
}

// checkHosted checks those flags, and completes c.host.
func (c *migrateCommand) checkHosted(f *command.Flags) error {
	o, h := &c.opts, &c.host
	endpoints := h.Endpoints
	h.Options = c.client.Options
	h.Endpoints = endpoints
	// An unset shell variable must not select the keys of all customers.
	if f.Given("prefix") && o.Prefix == "" || f.Given("new-prefix") && o.NewPrefix == "" {
		return errors.New("--prefix and --new-prefix must not be empty")
	}
	unused, why := []string{"admin-socket", "to-host", "replace"}, "is only for the target store:NAME"
	if o.To.Kind == migrate.HostedStore {
		unused = []string{"merge", "history", "renumber", "to-user", "name", "initial-cluster", "initial-cluster-token", "initial-advertise-peer-urls"}
		if why = "has no meaning for this target"; !f.Given("to-host") {
			unused = append(unused, "to-cacert", "to-cert", "to-key")
		}
	}
	if name := f.FirstGiven(unused...); name != "" {
		return fmt.Errorf("--%s %s", name, why)
	}
	switch remote := f.Given("to-host"); {
	case o.To.Kind != migrate.HostedStore:
	case remote && f.Given("admin-socket"), !remote && h.Socket == "", remote && h.Endpoints == "":
		return errors.New("say where the host is: give either --admin-socket, which is admin.sock in its data directory, or --to-host")
	case remote && !(f.Given("to-cert") && f.Given("to-key")):
		return errors.New("--to-host needs an administrator's --to-cert and --to-key")
	case remote:
		t := o.TargetClient
		h.Socket = ""
		h.CAFile, h.CertFile, h.KeyFile = t.CACert, t.Cert, t.Key
	}
	return nil
}
