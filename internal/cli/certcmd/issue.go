package certcmd

import (
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/status/condition"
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
	machine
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
	if _, err := os.Stat(c.path(trust.RecordFile)); err == nil {
		return fmt.Errorf("--out %s has the certificates of a server: choose another directory", c.out)
	}
	there := func(name string) bool {
		_, err := os.Lstat(c.path(name))
		return !errors.Is(err, fs.ErrNotExist)
	}
	names := []string{trust.CAFile, clientCertFile, clientKeyFile}
	if i := slices.IndexFunc(names, there); i >= 0 && !c.hasOwnCA(r) {
		return fmt.Errorf("%s was not issued by this cluster, so it is not replaced: choose another directory, or remove the file", c.path(names[i]))
	}
	if err := syncdir.MkdirAll(c.out); err != nil {
		return fmt.Errorf("--out: %w", err)
	}
	probe, err := os.CreateTemp(c.out, ".keelson-")
	if err != nil {
		return fmt.Errorf("--out: %w", err)
	}
	return errors.Join(probe.Close(), os.Remove(probe.Name()))
}

func (c *issueCommand) hasOwnCA(r *trust.Record) bool {
	file, err := pemfile.Read(c.path(trust.CAFile))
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
	}{{trust.CAFile, pki.EncodeCertificates(ca.Issuers()...)}, {clientKeyFile, keyText}, {clientCertFile, pki.EncodeCertificates(cert.Raw)}} {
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
	ca, crt, key, all := c.path(trust.CAFile), c.path(clientCertFile), c.path(clientKeyFile), strings.Join(urls, ",")
	quoted := make([]string, len(urls))
	for i, u := range urls {
		quoted[i] = strconv.Quote(u)
	}
	list := strings.Join(quoted, ", ")
	var b strings.Builder
	fmt.Fprintf(&b, "Wrote ca.crt, client.crt and client.key to %s. The certificate of %s is valid until %s, and has the serial number %s.\n",
		printable.Name(c.out), cert.Subject.CommonName, cert.NotAfter.Format(time.DateOnly), trust.Serial(cert))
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
