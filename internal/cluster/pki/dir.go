package pki

import (
	"bytes"
	"cmp"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"

	"filippo.io/age"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/selfmanage"
)

// ErrNotSetUp means that a directory has no record.
var ErrNotSetUp = errors.New("that file is lost, or neither keelson init nor keelson join has set the directory up")

// Self is what a machine's settings say about it.
type Self struct {
	Name string
	trust.Address
}

// identity has a machine's private keys.
type identity struct {
	key    crypto.Signer
	seal   *age.X25519Identity
	cert   []byte // the peer certificate
	keyID  string
	system machine.Machine
}

func newIdentity(m machine.Machine) (*identity, error) {
	id := &identity{system: m}
	var err error
	if id.key, err = trust.NewKey(); err != nil {
		return nil, err
	}
	//lint:ignore SA1019 version 1 of the record of trust has X25519 keys
	if id.seal, err = age.GenerateX25519Identity(); err != nil {
		return nil, err
	}
	return id, id.certify()
}

// certify makes a peer certificate. Once the machine is in a record, that record has the one that counts.
func (id *identity) certify() (err error) {
	id.cert, err = trust.PeerCertificate(id.key, id.seal.Recipient().String())
	id.keyID = trust.Machine{Cert: id.cert}.ID()
	return err
}

// damagedKey is the error of a file that lacks its key.
type damagedKey struct{ path, lacks string }

func (d *damagedKey) Error() string { return d.path + " has no " + d.lacks }

func readIdentity(dir string, m machine.Machine) (*identity, error) {
	path := filepath.Join(dir, config.PKIKeyFile)
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	id := &identity{system: m}
	if block, _ := pem.Decode(text); block != nil {
		key, _ := x509.ParsePKCS8PrivateKey(block.Bytes)
		id.key, _ = key.(crypto.Signer)
	}
	if id.key == nil {
		return nil, &damagedKey{path, "private key"}
	}
	path = filepath.Join(dir, config.PKISealFile)
	if text, err = os.ReadFile(path); err != nil {
		return nil, err
	}
	if id.seal, err = age.ParseX25519Identity(strings.TrimSpace(string(text))); err != nil {
		return nil, &damagedKey{path, "secret key of age"}
	}
	return id, id.certify()
}

// keepIdentity returns the keys of an interrupted setup, or writes new ones. KeyFile comes last, so it shows that both are there.
func keepIdentity(dir string, m machine.Machine) (*identity, error) {
	if _, err := os.Stat(filepath.Join(dir, config.PKIKeyFile)); !errors.Is(err, fs.ErrNotExist) {
		return readIdentity(dir, m)
	}
	id, err := newIdentity(m)
	if err != nil {
		return nil, err
	}
	key, err := EncodeKey(id.key)
	if err == nil {
		err = disk.MkdirAllSynced(dir)
	}
	if err == nil {
		err = datadir.WriteFile(filepath.Join(dir, config.PKISealFile), []byte(id.seal.String()+"\n"))
	}
	if err == nil {
		err = datadir.WriteFile(filepath.Join(dir, config.PKIKeyFile), key)
	}
	return id, err
}

func (id *identity) entry(self Self) trust.Machine {
	return trust.Machine{Name: self.Name, Address: self.Address, Cert: id.cert, Recipient: id.seal.Recipient().String()}
}

func (id *identity) pair() *tls.Certificate {
	return &tls.Certificate{Certificate: [][]byte{id.cert}, PrivateKey: id.key}
}

// Dir is a --pki-dir as it was when it was opened.
type Dir struct {
	*identity
	path   string
	record *trust.Record
}

// Open reads a directory, and changes nothing.
func Open(path string, m machine.Machine) (*Dir, error) {
	file := filepath.Join(path, config.PKIRecordFile)
	text, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s has no %s: %w", path, config.PKIRecordFile, ErrNotSetUp)
	}
	if err != nil {
		return nil, err
	}
	d := &Dir{path: path}
	if d.record, err = trust.Decode(string(text) + "\n"); err != nil { // an empty file is damaged too
		return nil, fmt.Errorf("%s: %w. The file is the same on all machines, so you can copy it from another one", file, err)
	}
	if d.identity, err = readIdentity(path, m); err != nil {
		return nil, fmt.Errorf("this machine's keys cannot be read: %w", err)
	}
	own, listed := d.record.Machines[d.keyID]
	if !listed {
		return nil, fmt.Errorf("%s does not list the key in %s: the two files are of different machines or clusters", file, config.PKIKeyFile)
	}
	if own.Recipient != d.seal.Recipient().String() {
		return nil, fmt.Errorf("%s and %s are of different machines", d.Path(config.PKIKeyFile), config.PKISealFile)
	}
	d.cert = own.Cert
	return d, nil
}

// Path returns the path of one of the directory's files.
func (d *Dir) Path(name string) string { return filepath.Join(d.path, name) }

// Self returns the machine's name and address, as the record has them.
func (d *Dir) Self() Self {
	own := d.record.Machines[d.keyID]
	return Self{own.Name, own.Address}
}

// Peers returns the list that takes the place of --peers. It is empty for a server that cannot have other members.
func (d *Dir) Peers() selfmanage.Peers {
	if d.Self().PeerURL == "" {
		return nil
	}
	return d.record.MachineList(d.keyID).Peers
}

// Evicted reports whether the machine has heard that it was removed for good.
func (d *Dir) Evicted() bool { return !d.record.Trusts(d.keyID) }

// ReadCA reads a copy of ca-and-key.pem. The path may also be a directory with that file, or with ca.crt and ca.key.
func ReadCA(path string) (*trust.Signer, error) {
	certFile, keyFile := path, path
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		certFile, keyFile = filepath.Join(path, config.PKICAFile), filepath.Join(path, "ca.key")
		if both := filepath.Join(path, config.PKISignerFile); exists(both) {
			certFile, keyFile = both, both
		}
	}
	pair, err := pemfile.LoadBundle(certFile, keyFile)
	if err != nil {
		return nil, fmt.Errorf("%w. Expected a copy of %s, or a directory with ca.crt and ca.key", err, config.PKISignerFile)
	}
	ca, err := trust.SignerOf(pair.Certificate, pair.PrivateKey)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", certFile, err)
	}
	return ca, nil
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// EncodeCertificates returns certificates in PEM.
func EncodeCertificates(all ...[]byte) []byte {
	var text bytes.Buffer
	for _, der := range all {
		text.Write(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	}
	return text.Bytes()
}

// EncodeKey returns a private key in PEM.
func EncodeKey(key crypto.Signer) ([]byte, error) {
	der, err := x509.MarshalPKCS8PrivateKey(key)
	return pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), err
}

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
	// objection says why the CA's limits make a certificate useless, or holds nil. Any goroutine may read it.
	objection atomic.Pointer[error]
	// durable is set while the record's file is known to be synced.
	durable bool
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
	err := w.write(config.PKIRecordFile, []byte(r.Encode()+"\n"))
	if err == nil && !w.durable {
		if err = disk.SyncDirectory(w.dir); err != nil {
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
		w.write(config.PKIPeerFile, EncodeCertificates(w.cert)),
		w.write(config.PKIMembersFile, EncodeCertificates(members...)),
		w.write(config.PKICAFile, EncodeCertificates(authorities...)))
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
		w.renew(config.PKIServerFile, trust.Leaf{Name: names.Name, Key: w.key.Public(), Hosts: names.Hosts, Expires: expires}),
		w.renew(config.PKIAdminFile, trust.Leaf{Name: adminName, Key: w.key.Public(), Expires: expires}),
		w.write(config.PKISignerFile, slices.Concat(EncodeCertificates(ca.Cert.Raw), EncodeCertificates(ca.Chain...), key)))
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
		w.objection.Store(new(cmp.Or(w.ca.CheckServing(), w.ca.CheckIssuing(), w.names.Check())))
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

// A server begins an empty store only while its directory has this note. The note is a permission, and not a record of a store.
// So a machine that has joined, and a directory of an earlier release, are protected without ever having written anything.
const (
	beginFile = "may-begin-v1"
	beginText = "keelson init has allowed this server to begin an empty store. The server removes this file once it has a store.\n"
)

// AllowBeginning lets the server of a directory begin one empty store.
func AllowBeginning(dir string) error {
	return datadir.WriteFile(filepath.Join(dir, beginFile), []byte(beginText))
}

// MayBegin reports whether the server of a directory may begin an empty store.
func MayBegin(dir string) (bool, error) { return datadir.Exists(filepath.Join(dir, beginFile)) }

// ForbidBeginning must be called when the server has a store, and before a client sees that store.
func ForbidBeginning(dir string) error {
	if may, err := MayBegin(dir); !may {
		return err
	}
	return datadir.Remove(filepath.Join(dir, beginFile))
}

// Beside returns the directory of "keelson init" or "keelson join" that lies beside a data directory, or "". The data directory need
// not exist. If its path has symbolic links, both the path and its target count.
func Beside(dataDir string) string {
	given, _ := filepath.Abs(dataDir)
	target, _ := filepath.EvalSymlinks(given)
	for _, data := range []string{given, target} {
		if dir := filepath.Join(filepath.Dir(data), "pki"); data != "" && exists(filepath.Join(dir, config.PKIRecordFile)) {
			return dir
		}
	}
	return ""
}
