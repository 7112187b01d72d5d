package setupcmd

import (
	"cmp"
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"text/tabwriter"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/selfmanage"
)

// Cert is "keelson cert".
var Cert = &command.Command{
	Name:    "cert",
	Brief:   "issue certs, rotate the CA",
	Summary: "Issue, list and revoke the certificates of clients, and rotate the CA.",
	Examples: [2]string{
		"keelson cert issue apiserver --out /etc/kubernetes/pki/keelson",
		"keelson cert list",
	},
	Details: `These commands are for a cluster that was set up with 'keelson init'. Run them as root on any of its machines: a
change applies to all servers. The servers renew their own certificates. See docs/every-day/certificates.md.`,
	Synonyms: []string{"certs", "certificate", "tls"},
}

// CertIssue is "keelson cert issue".
var CertIssue = &command.Command{
	Name:    "cert issue",
	Summary: "Write a certificate for a client, and print the client's settings.",
	Examples: [2]string{
		"keelson cert issue apiserver --out /etc/kubernetes/pki/keelson",
		"keelson cert issue alice --out alice --valid-for 30d",
	},
	Usage: []string{"NAME --out DIR [flags]"},
	Details: `The command writes ca.crt, client.crt and client.key into DIR. It overwrites the files from an earlier run, but the
earlier certificate stays valid until you revoke it. If authentication is enabled, NAME is the client's user name.`,
	Needs:     "the client's NAME",
	MaxArgs:   1,
	Synonyms:  []string{"cert renew", "cert create"},
	NewRunner: func() command.Runner { return new(issueCommand) },
}

const (
	clientCertFile, clientKeyFile = "client.crt", "client.key"
	// usualLifetime is long, because nothing renews a client's files, and a certificate can be revoked.
	usualLifetime = 3650 * 24 * time.Hour
)

type issueCommand struct {
	thisMachine
	out      string
	lifetime time.Duration
}

func (c *issueCommand) Define(f *command.Flags) {
	c.lifetime = usualLifetime
	f.Own("--out DIR", "the directory for the three files. It is created if it is missing", &c.out)
	f.Own("--valid-for DURATION", "how long the certificate is valid; 3650d if not given", &c.lifetime)
	f.Output("the serial number, the expiry, the files and the endpoints")
	c.define(f)
}

func (c *issueCommand) Run(ctx context.Context, p *command.Program, args []string) (err error) {
	name, now := args[0], p.Machine.Now()
	switch err := trust.CheckClientName(name); {
	case err != nil:
		return command.AsUsage(err)
	case c.out == "":
		return command.UsageError("--out is missing: name a directory for the files")
	case c.lifetime < time.Second:
		return command.UsageError("--valid-for must be at least 1s")
	case walltime.Unset(now.UnixMilli()):
		return fmt.Errorf("this machine's clock shows the year %d, so the certificate would expire too early: set the clock first", now.Year())
	}
	if c.out, err = filepath.Abs(c.out); err != nil {
		return err
	}
	if err := c.open(p); err != nil {
		return err
	}
	key, err := trust.NewKey()
	if err != nil {
		return err
	}
	var cert *x509.Certificate
	var ca *trust.Signer
	err = c.Change(ctx, func(r *trust.Record) (err error) {
		if err = c.prepareOut(r); err == nil {
			ca, err = c.Signer(r)
		}
		if err == nil {
			cert, err = r.Issue(ca, trust.Leaf{Name: name, Key: key.Public(), Expires: now.Add(c.lifetime)}, now)
		}
		return err
	})
	if err != nil {
		return err
	}
	if err := c.write(ca, cert, key); err != nil {
		return fmt.Errorf("%w. The certificate %s was issued, but its files were not written: revoke it", err, trust.Serial(cert))
	}
	if err := ca.CheckServing(); err != nil {
		p.Warn(name, "the client will refuse the servers, because "+err.Error()+". Replace the CA with keelson cert rotate-ca")
	}
	return c.report(ctx, p, cert)
}

func (c *issueCommand) path(name string) string { return filepath.Join(c.out, name) }

// prepareOut refuses to replace the files of another CA. /etc/kubernetes/pki has a ca.crt too.
func (c *issueCommand) prepareOut(r *trust.Record) error {
	if _, err := os.Stat(c.path(config.PKIRecordFile)); err == nil {
		return fmt.Errorf("--out %s has the certificates of a server: choose another directory", c.out)
	}
	there := func(name string) bool {
		_, err := os.Lstat(c.path(name))
		return !errors.Is(err, fs.ErrNotExist)
	}
	names := []string{config.PKICAFile, clientCertFile, clientKeyFile}
	if i := slices.IndexFunc(names, there); i >= 0 && !c.hasOwnCA(r) {
		return fmt.Errorf("%s was not issued by this cluster, so it is not replaced: choose another directory, or remove the file", c.path(names[i]))
	}
	if err := disk.MkdirAllSynced(c.out); err != nil {
		return fmt.Errorf("--out: %w", err)
	}
	probe, err := os.CreateTemp(c.out, ".keelson-")
	if err != nil {
		return fmt.Errorf("--out: %w", err)
	}
	return errors.Join(probe.Close(), os.Remove(probe.Name()))
}

func (c *issueCommand) hasOwnCA(r *trust.Record) bool {
	file, err := pemfile.Read(c.path(config.PKICAFile))
	if err != nil {
		return false
	}
	all, err := file.Certificates(x509.ExtKeyUsageServerAuth)
	return err == nil && r.AreIssuers(all)
}

// write keeps the permissions of the files that it replaces, because a running client reads them again.
func (c *issueCommand) write(ca *trust.Signer, cert *x509.Certificate, key crypto.Signer) error {
	keyText, err := pki.EncodeKey(key)
	if err != nil {
		return err
	}
	for _, f := range []struct {
		name string
		text []byte
	}{{config.PKICAFile, pki.EncodeCertificates(ca.Issuers()...)}, {clientKeyFile, keyText}, {clientCertFile, pki.EncodeCertificates(cert.Raw)}} {
		old, _ := os.Stat(c.path(f.name))
		if err := datadir.WriteFile(c.path(f.name), f.text); err != nil {
			return err
		}
		if err := keepAccess(c.path(f.name), old); err != nil {
			return err
		}
	}
	return nil
}

// endpoints returns the client URLs of the machines that serve, or are about to.
func (c *issueCommand) endpoints(answers []pki.Answer) (urls []string) {
	staying := c.Record().Staying()
	size := selfmanage.SizeFor(len(staying), c.witness)
	for rank, m := range staying {
		isMember := slices.ContainsFunc(answers, func(a pki.Answer) bool { return slices.Contains(a.Members, m.Name) })
		if isMember || rank < size || m.PeerURL == "" {
			urls = append(urls, m.ClientURL)
		}
	}
	return urls
}

func (c *issueCommand) report(ctx context.Context, p *command.Program, cert *x509.Certificate) error {
	urls := c.endpoints(c.Survey(ctx))
	ca, crt, key, all := c.path(config.PKICAFile), c.path(clientCertFile), c.path(clientKeyFile), strings.Join(urls, ",")
	quoted := make([]string, len(urls))
	for i, u := range urls {
		quoted[i] = strconv.Quote(u)
	}
	list := strings.Join(quoted, ", ")
	var b strings.Builder
	fmt.Fprintf(&b, "Wrote ca.crt, client.crt and client.key to %s. The certificate of %s is valid until %s, and has the serial number %s.\n",
		human.PrintableName(c.out), cert.Subject.CommonName, cert.NotAfter.Format(time.DateOnly), trust.Serial(cert))
	fmt.Fprintf(&b, "\nkube-apiserver:\n  %s\n", condition.Command("--etcd-servers="+all, "--etcd-cafile="+ca, "--etcd-certfile="+crt, "--etcd-keyfile="+key))
	fmt.Fprintf(&b, "\nkubeadm, in the ClusterConfiguration:\n  etcd:\n    external:\n      endpoints: [%s]\n      caFile: %q\n      certFile: %q\n      keyFile: %q\n",
		list, ca, crt, key)
	fmt.Fprintf(&b, "\nk3s and RKE2, in config.yaml:\n  datastore-endpoint: %q\n  datastore-cafile: %q\n  datastore-certfile: %q\n  datastore-keyfile: %q\n",
		all, ca, crt, key)
	fmt.Fprintf(&b, "\nk0s, under spec.storage.etcd in k0s.yaml:\n  externalCluster:\n    endpoints: [%s]\n    etcdPrefix: /registry\n"+
		"    caFile: %q\n    clientCertFile: %q\n    clientKeyFile: %q\n", list, ca, crt, key)
	fmt.Fprintf(&b, "\netcdctl:\n  %s\n", condition.Command("etcdctl", "--endpoints="+all, "--cacert="+ca, "--cert="+crt, "--key="+key, "endpoint", "health"))
	if len(urls) == 2 && c.witness {
		b.WriteString("\nOn a pair, give each kube-apiserver only the endpoint of its own machine. Otherwise it keeps sending requests to a failed machine for 40 seconds.\n")
	}
	return p.Result(map[string]any{
		"name": cert.Subject.CommonName, "serial": trust.Serial(cert), "expires": cert.NotAfter,
		"ca_file": ca, "cert_file": crt, "key_file": key, "endpoints": urls,
	}, b.String())
}

// keepAccess gives a file the owner and the mode of the one that it has replaced, if there was one.
func keepAccess(path string, old fs.FileInfo) error {
	if old == nil {
		return nil
	}
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if was := old.Sys().(*syscall.Stat_t); os.Geteuid() == 0 {
		err = f.Chown(int(was.Uid), int(was.Gid))
	}
	return errors.Join(err, f.Chmod(old.Mode().Perm()))
}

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
	switch from := human.PrintableList(c.UsedFrom, ", "); {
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
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\n", human.PrintableName(cmp.Or(c.Name, "-")), human.PrintableName(c.Serial), c.Expires.Format(time.DateOnly), c.state(now), c.use())
	}
	w.Flush()
	return b.String()
}

type listCommand struct{ thisMachine }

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
		state := cmp.Or(human.Escape(a.Failure), "answers")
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

// CertRevoke is "keelson cert revoke".
var CertRevoke = &command.Command{
	Name:    "cert revoke",
	Summary: "Revoke a client's certificates, and close their connections.",
	Examples: [2]string{
		"keelson cert revoke alice --dry-run",
		"keelson cert revoke 5c1e0f6b7d2a49e3b8a1c07d9f3e62a4d0b57c18",
	},
	Usage: []string{"NAME|SERIAL [flags]"},
	Details: `A NAME revokes all certificates of that client. A SERIAL from 'keelson cert list' revokes one certificate. A
revocation cannot be undone: to let the client in again, issue a new certificate. The exit code is 1 if a machine has not
confirmed the change.`,
	Needs:     "the client's NAME or a SERIAL",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(revokeCommand) },
}

type revokeCommand struct {
	thisMachine
	dryRun bool
}

func (c *revokeCommand) Define(f *command.Flags) {
	f.DryRun("list the certificates that would be revoked", &c.dryRun)
	f.Output("the certificates")
	c.define(f)
}

// sameSerial also accepts the spelling of openssl, with capitals, colons and leading zeros.
func sameSerial(serial, typed string) bool {
	return serial == strings.TrimLeft(strings.ToLower(strings.ReplaceAll(typed, ":", "")), "0")
}

func (c *revokeCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	if err := c.open(p); err != nil {
		return err
	}
	r, err := c.Read(ctx)
	if err != nil {
		return err
	}
	chosen := slices.DeleteFunc(certificatesOf(r, c.Survey(ctx)), func(x *certificate) bool { return x.Name != args[0] && !sameSerial(x.Serial, args[0]) })
	if m, isMachine := r.Named(args[0]); len(chosen) == 0 && isMachine {
		return fmt.Errorf("%s is a machine, not a client. To remove it permanently, run: %s", m.Name, c.command("member", "evict", m.Name))
	}
	if len(chosen) == 0 {
		return fmt.Errorf("no certificate has the name or the serial number %q: see %s", args[0], c.command("cert", "list"))
	}
	result := map[string]any{"changed": !c.dryRun, "certificates": chosen}
	count := human.Count(len(chosen), "certificate")
	if c.dryRun {
		return p.Result(result, "This would revoke "+count+":\n"+table(chosen, p.Machine.Now())+"Nothing was changed.")
	}
	err = c.Change(ctx, func(r *trust.Record) error {
		for _, x := range chosen {
			r.Revoke(x.Serial, x.Client)
		}
		return nil
	})
	if err != nil {
		return err
	}
	for _, x := range chosen {
		x.Revoked, x.Connections = true, 0
	}
	return c.confirm(ctx, p, result, "Revoked "+count+", and closed the connections:\n"+table(chosen, p.Machine.Now()))
}

// confirm spreads the record, and prints the result. It fails if a machine may still trust what the change has ended.
func (m *thisMachine) confirm(ctx context.Context, p *command.Program, result map[string]any, text string) error {
	warning := m.spread(ctx)
	result["confirmed"] = warning == ""
	if err := p.Result(result, text+warning); err != nil || warning == "" {
		return err
	}
	return command.ErrReported
}
