package pki

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// writer brings a directory in line with a record. It writes only what differs. It is not safe for concurrent use.
type writer struct {
	*identity
	dir string
	// hosts are further names for the server's certificate.
	hosts []string
	// signed is called with the name of each file that gets a new certificate. Optional.
	signed func(file string, cert *x509.Certificate)

	ca *trust.Signer // the last one that was unsealed
	// names were chosen for the CAs and the address in namesBasis.
	names      trust.ServerNames
	namesBasis string
	// objection is nil unless the CA's limits make a certificate useless. Any goroutine may read it.
	objection atomic.Pointer[objection]
	// durable is set while the record's file is known to be synced.
	durable bool
}

// objection says why the CA's limits make a certificate useless.
type objection struct {
	error
	// address is set if only an advertised address is forbidden. rotatable is set if the CA may sign a successor.
	address, rotatable bool
}

// adminName makes the commands with --local work when authentication is on. The machine has the CA's key in any case.
const adminName = "root"

func (w *writer) write(name string, data []byte) error {
	path := filepath.Join(w.dir, name)
	if old, err := os.ReadFile(path); err == nil && bytes.Equal(old, data) {
		return nil
	}
	if err := datadir.WriteFile(path, data); err != nil {
		return fmt.Errorf("write %s: %w", path, err)
	}
	return nil
}

// writeAll writes the record, and then all that follows from it.
func (w *writer) writeAll(r *trust.Record) error {
	if err := w.writeRecord(r); err != nil {
		return err
	}
	return w.writeDerived(r)
}

// writeRecord returns nil only if the record is durable. A failed or killed write may have left the right file without its sync.
func (w *writer) writeRecord(r *trust.Record) error {
	err := w.write(trust.RecordFile, []byte(r.Encode()+"\n"))
	if err == nil && !w.durable {
		if err = syncdir.Sync(w.dir); err != nil {
			err = fmt.Errorf("sync %s: %w", w.dir, err)
		}
	}
	w.durable = err == nil
	return err
}

// writeDerived writes the CAs before the certificates that they sign.
func (w *writer) writeDerived(r *trust.Record) error {
	var members, authorities [][]byte
	for _, m := range r.List() {
		members = append(members, m.Cert)
	}
	for _, id := range r.TrustedCAs() {
		authorities = append(authorities, r.CAs[id].Cert)
	}
	if r.Stranded() { // the server cannot start with an empty file. The gate refuses the clients
		authorities = append(authorities, r.CAs[r.NewestCA()].Cert)
	}
	err := errors.Join(
		w.write(trust.PeerFile, EncodeCertificates(w.cert)),
		w.write(trust.MembersFile, EncodeCertificates(members...)),
		w.write(trust.CAFile, EncodeCertificates(authorities...)))
	own := r.Machines[w.keyID]
	if err != nil || own.State != trust.Active {
		return err
	}
	ca, err := w.signer(r)
	if err != nil {
		return err
	}
	key, err := EncodeKey(ca.Key)
	if err != nil {
		return err
	}
	expires, names := trust.OwnExpiry(w.system.Now()), w.serverNames(r)
	return errors.Join(
		w.renew(trust.ServerFile, trust.Leaf{Name: names.Name, Key: w.key.Public(), Hosts: names.Hosts, Expires: expires}),
		w.renew(trust.AdminFile, trust.Leaf{Name: adminName, Key: w.key.Public(), Expires: expires}),
		w.write(trust.SignerFile, slices.Concat(EncodeCertificates(ca.Cert.Raw), EncodeCertificates(ca.Chain...), key)))
}

func (w *writer) signer(r *trust.Record) (*trust.Signer, error) {
	if w.ca == nil || w.ca.ID() != r.NewestCA() {
		ca, err := r.Unseal(w.keyID, w.seal)
		if err != nil {
			return nil, err
		}
		w.ca = ca
	}
	return w.ca, nil
}

// serverNames returns the names for the server's certificate, and sets w.objection. It remembers the result, because that takes signatures.
func (w *writer) serverNames(r *trust.Record) trust.ServerNames {
	own := r.Machines[w.keyID]
	if basis := fmt.Sprint(w.ca.ID(), r.TrustedCAs(), own.ClientURL); basis != w.namesBasis {
		w.names, w.namesBasis = r.ServerNames(w.ca, own.Name, append([]string{own.ClientHost()}, w.hosts...)), basis
		var found *objection
		unfit := cmp.Or(w.ca.CheckServing(), w.ca.CheckIssuing())
		if err := cmp.Or(unfit, w.names.Check()); err != nil {
			found = &objection{error: err, address: unfit == nil, rotatable: w.ca.CheckRotation() == nil}
		}
		w.objection.Store(found)
	}
	return w.names
}

// renew keeps the file's certificate unless it is outdated. A server's certificate is followed by the chain to the earlier CAs and to the root.
func (w *writer) renew(name string, wanted trust.Leaf) (err error) {
	var cert *x509.Certificate
	text, _ := os.ReadFile(filepath.Join(w.dir, name)) // a file that cannot be read is replaced
	if block, _ := pem.Decode(text); block != nil {
		cert, _ = x509.ParseCertificate(block.Bytes)
	}
	outdated := cert == nil || w.ca.Outdated(cert, wanted)
	if outdated {
		if cert, err = w.ca.Sign(wanted); err != nil {
			return err
		}
	}
	text = EncodeCertificates(cert.Raw)
	if len(wanted.Hosts) > 0 {
		text = append(text, EncodeCertificates(w.ca.Intermediates()...)...)
	}
	if err = w.write(name, text); err == nil && outdated && w.signed != nil {
		w.signed(name, cert)
	}
	return err
}
