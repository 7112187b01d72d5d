package pki

import (
	"bytes"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// ErrNotSetUp means that a directory has no record.
var ErrNotSetUp = errors.New("it was not set up by keelson init or keelson join")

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
	path := filepath.Join(dir, trust.KeyFile)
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
	path = filepath.Join(dir, trust.SealFile)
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
	if _, err := os.Stat(filepath.Join(dir, trust.KeyFile)); !errors.Is(err, fs.ErrNotExist) {
		return readIdentity(dir, m)
	}
	id, err := newIdentity(m)
	if err != nil {
		return nil, err
	}
	key, err := EncodeKey(id.key)
	if err == nil {
		err = syncdir.MkdirAll(dir)
	}
	if err == nil {
		err = datadir.WriteFile(filepath.Join(dir, trust.SealFile), []byte(id.seal.String()+"\n"))
	}
	if err == nil {
		err = datadir.WriteFile(filepath.Join(dir, trust.KeyFile), key)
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
	file := filepath.Join(path, trust.RecordFile)
	text, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s has no %s: %w", path, trust.RecordFile, ErrNotSetUp)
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
		return nil, fmt.Errorf("%s does not list the key in %s: the two files are of different machines or clusters", file, trust.KeyFile)
	}
	if own.Recipient != d.seal.Recipient().String() {
		return nil, fmt.Errorf("%s and %s are of different machines", d.Path(trust.KeyFile), trust.SealFile)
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
		certFile, keyFile = filepath.Join(path, trust.CAFile), filepath.Join(path, "ca.key")
		if both := filepath.Join(path, trust.SignerFile); exists(both) {
			certFile, keyFile = both, both
		}
	}
	pair, err := pemfile.LoadBundle(certFile, keyFile)
	if err != nil {
		return nil, fmt.Errorf("%w. Expected a copy of %s, or a directory with ca.crt and ca.key", err, trust.SignerFile)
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
