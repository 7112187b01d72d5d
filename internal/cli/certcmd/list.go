package certcmd

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
)

// CertList is "keelson cert list".
var CertList = &command.Command{
	Name:    "cert list",
	Summary: "List the clients' certificates, who uses them, and the machines that have the CA's key.",
	Examples: [2]string{
		"keelson cert list",
		"keelson cert list -w json",
	},
	Usage: []string{"[flags]"},
	Details: `The command queries all machines. A certificate is shown as used if a client has connected with it in the last hour. A
server forgets these connections when it restarts. A certificate that the CA signed outside of 'keelson cert issue' is listed only
while it is in use.`,
	NewRunner: func() command.Runner { return new(listCommand) },
}

// certificate is a client's certificate, with what the machines have seen of it.
type certificate struct {
	Serial string `json:"serial"`
	trust.Client
	OldCA bool `json:"old_ca"`
	// Recorded is false if only a connection has shown the certificate.
	Recorded    bool `json:"recorded"`
	Connections int  `json:"connections"`
	// UsedFrom has the addresses of the open connections. Without any, it has those of the closed ones.
	UsedFrom []string  `json:"used_from"`
	LastUsed time.Time `json:"last_used,omitzero"`
}

// certificatesOf joins the record and the machines' answers. The result is sorted by name, and then by expiry.
func certificatesOf(r *trust.Record, answers []pki.Answer) []*certificate {
	all, newest := map[string]*certificate{}, r.NewestCA()
	for serial, c := range r.Clients {
		all[serial] = &certificate{Serial: serial, Client: c, Recorded: true}
	}
	for _, a := range answers {
		for _, u := range a.Uses {
			c := cmp.Or(all[u.Serial], &certificate{Serial: u.Serial, Client: u.Client})
			all[u.Serial] = c
			if u.Open > 0 && c.Connections == 0 {
				c.UsedFrom = nil
			}
			if c.Connections += u.Open; u.Open > 0 || c.Connections == 0 {
				c.UsedFrom = append(c.UsedFrom, u.From)
			}
			if u.Last.After(c.LastUsed) {
				c.LastUsed = u.Last
			}
		}
	}
	for _, c := range all {
		c.OldCA = c.CA != newest
		c.UsedFrom = append([]string{}, slices.Compact(slices.Sorted(slices.Values(c.UsedFrom)))...)
	}
	return slices.SortedFunc(maps.Values(all), func(a, b *certificate) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), a.Expires.Compare(b.Expires), strings.Compare(a.Serial, b.Serial))
	})
}

func (c *certificate) state(now time.Time) string {
	var words []string
	switch {
	case c.Revoked:
		return "revoked"
	case !now.Before(c.Expires):
		return "expired"
	case c.Ending(now) != "":
		words = append(words, c.Ending(now))
	}
	if c.OldCA {
		words = append(words, "old CA")
	}
	if !c.Recorded {
		words = append(words, "not from cert issue")
	}
	return cmp.Or(strings.Join(words, ", "), "valid")
}

func (c *certificate) use() string {
	switch from := printable.List(c.UsedFrom, ", "); {
	case c.Connections > 0:
		return "now; lately from " + from
	case len(c.UsedFrom) > 0:
		return "lately, from " + from
	}
	return "-"
}

// table returns the certificates with a heading.
func table(all []*certificate, now time.Time) string {
	var b strings.Builder
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "CLIENT\tSERIAL\tEXPIRES\tSTATE\tUSED")
	for _, c := range all {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", printable.Name(cmp.Or(c.Name, "-")), printable.Name(c.Serial), c.Expires.Format(time.DateOnly), c.state(now), c.use())
	}
	w.Flush()
	return b.String()
}

type listCommand struct{ machine }

func (c *listCommand) Define(f *command.Flags) {
	f.Output("the clients, the machines and the CAs", command.FormatTable)
	c.define(f)
}

type machineJSON struct {
	Name    string `json:"name"`
	Address string `json:"address"`
	Key     string `json:"key"`
	Leaving bool   `json:"leaving"`
	Error   string `json:"error,omitempty"`
}

func (c *listCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	if err := c.open(p); err != nil {
		return err
	}
	if _, err := c.Read(ctx); err != nil {
		p.Note(append([]string{"This is the machine's own copy of the list, which may be out of date:"}, strings.Split(err.Error(), "\n")...)...)
	}
	r, answers := c.Record(), c.Survey(ctx)
	clients := certificatesOf(r, answers)
	var b strings.Builder
	if b.WriteString(table(clients, p.Machine.Now())); len(clients) == 0 {
		b.Reset()
		fmt.Fprintf(&b, "No client certificate is on record. Issue one with: %s\n", c.command("cert", "issue", "NAME", "--out", "DIR"))
	}
	var machines []machineJSON
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "\nMACHINE\tADDRESS\tKEY\tSTATE")
	for _, a := range answers {
		m := machineJSON{Name: a.Name, Address: a.ForMachines(), Key: a.ID(), Leaving: a.State == trust.Leaving, Error: a.Failure}
		state := cmp.Or(printable.Escape(a.Failure), "answers")
		if a.Err != nil {
			m.Error, state = a.Err.Error(), "does not answer"
		}
		if m.Leaving {
			state = "is leaving, and " + state
		}
		machines = append(machines, m)
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", m.Name, m.Address, m.Key, state)
	}
	w.Flush()
	if r.Rotating() {
		fmt.Fprintf(&b, "\nThe old CA is still trusted. When all clients have new certificates, run: %s\n", c.command("cert", "rotate-ca", "--finish"))
	}
	return p.Result(map[string]any{"clients": append([]*certificate{}, clients...), "machines": machines, "trusted_cas": r.TrustedCAs()}, b.String())
}
