package trust

import (
	"cmp"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/selfmanage"
)

// State is how far a machine has left the cluster. It only advances.
type State int

// These values are stored.
const (
	Active State = iota
	Leaving
	Evicted
)

// Address says where a machine is.
type Address struct {
	ClientURL string `json:"client_url"`
	// PeerURL is empty for a server that cannot have other members.
	PeerURL string `json:"peer_url,omitempty"`
}

// ForMachines returns the host and port at which the other machines and the commands call.
func (a Address) ForMachines() string {
	u, err := url.Parse(cmp.Or(a.PeerURL, a.ClientURL))
	if err != nil {
		return ""
	}
	return u.Host
}

// Check returns an error unless other machines could call the address.
func (a Address) Check() error {
	for _, text := range slices.Compact([]string{a.ClientURL, cmp.Or(a.PeerURL, a.ClientURL)}) {
		all, err := selfmanage.ParsePeers("machine=" + text)
		if err != nil || len(all) != 1 || all[0].URL != text || a.PeerURL != "" && !strings.HasPrefix(a.PeerURL, "https://") {
			return fmt.Errorf("%.80q is no address at which other machines can call with TLS: expected a URL such as https://10.0.0.1:2379", text)
		}
	}
	if len(a.ForMachines()) > maxAddress {
		return fmt.Errorf("the address has more than %d characters", maxAddress)
	}
	return nil
}

// Machine is an entry of the record.
type Machine struct {
	Name string `json:"name"`
	// Cert is the self-signed peer certificate, in DER. Recipient is the public key for which CAs are sealed.
	Cert      []byte `json:"cert"`
	Recipient string `json:"recipient"`
	// Sponsor is the KeyID of the machine that has enrolled this one, and Signature is its Voucher. A founder has neither.
	Sponsor   string `json:"sponsor,omitempty"`
	Signature []byte `json:"signature,omitempty"`
	// Number counts the machines in the order in which they came. Place orders the list. A replacement inherits it.
	Number int `json:"number"`
	Place  int `json:"place"`
	Address
	// Moves counts the changes of the address. Only the machine itself makes them.
	Moves int   `json:"moves,omitempty"`
	State State `json:"state,omitempty"`
}

// ID returns the machine's KeyID, or "" if its certificate is damaged.
func (m Machine) ID() string {
	cert, err := x509.ParseCertificate(m.Cert)
	if err != nil {
		return ""
	}
	return KeyID(cert)
}

func (m Machine) check(id string) error {
	cert, err := x509.ParseCertificate(m.Cert)
	if err != nil || KeyID(cert) != id || cert.IsCA || cert.Version != 3 { // a CA could sign further members
		return fmt.Errorf("the machine %.64q has a wrong certificate", m.Name)
	}
	signed := cert.Subject.CommonName == m.Recipient && cert.CheckSignature(cert.SignatureAlgorithm, cert.RawTBSCertificate, cert.Signature) == nil
	//lint:ignore SA1019 version 1 of the record of trust has X25519 keys
	if _, err := age.ParseX25519Recipient(m.Recipient); err != nil || !signed {
		return fmt.Errorf("the machine %.64q has a wrong key for sealing", m.Name)
	}
	return cmp.Or(CheckName(m.Name), m.Address.Check())
}

func (m Machine) merge(other Machine) Machine {
	state := max(m.State, other.State)
	m.State, other.State = state, state
	switch {
	case m.Moves > other.Moves:
		return m
	case m.Moves < other.Moves:
		return other
	}
	return greater(m, other)
}

var machineName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)

// CheckName returns an error unless a machine can have the name.
func CheckName(name string) error {
	if !machineName.MatchString(name) {
		return fmt.Errorf("%.80q cannot be the name of a machine: use up to 63 ASCII letters, digits, dots, hyphens and underscores, and begin with a letter or a digit", name)
	}
	return nil
}

// nameKey is equal for names that --peers would not tell apart.
func nameKey(name string) string { return strings.ToLower(name) }

// Trusts reports whether a KeyID is that of a machine that has not been evicted.
func (r *Record) Trusts(id string) bool {
	m, known := r.Machines[id]
	return known && m.State < Evicted
}

// List returns the active machines in their order, and then the leaving ones.
func (r *Record) List() []Machine {
	all := slices.DeleteFunc(slices.Collect(maps.Values(r.Machines)), func(m Machine) bool { return m.State >= Evicted })
	slices.SortFunc(all, func(a, b Machine) int {
		return cmp.Or(cmp.Compare(a.State, b.State), cmp.Compare(a.Place, b.Place), strings.Compare(a.Name, b.Name))
	})
	return all
}

// Staying returns the active machines in their order.
func (r *Record) Staying() []Machine {
	return slices.DeleteFunc(r.List(), func(m Machine) bool { return m.State != Active })
}

// Leaving returns the machines whose eviction has begun, and not ended.
func (r *Record) Leaving() []Machine { return r.List()[len(r.Staying()):] }

// Named returns the listed machine of that name.
func (r *Record) Named(name string) (Machine, bool) {
	for _, m := range r.List() {
		if nameKey(m.Name) == nameKey(name) {
			return m, true
		}
	}
	return Machine{}, false
}

// MachineList returns the list as the machine with that KeyID uses it. That machine is in it even after its eviction, so the list is never empty.
func (r *Record) MachineList(self string) selfmanage.MachineList {
	all := r.List()
	list := selfmanage.MachineList{Staying: len(r.Staying()), Evicted: !r.Trusts(self)}
	if list.Evicted {
		all = append(all, r.Machines[self])
	}
	for _, m := range all {
		list.Peers = append(list.Peers, selfmanage.Peer{Name: m.Name, URL: m.PeerURL})
	}
	return list
}

// MayAdd returns an error unless a new machine can have this name and address. It may replace a machine of that name.
func (r *Record) MayAdd(name string, at Address) error {
	if err := cmp.Or(CheckName(name), at.Check()); err != nil {
		return err
	}
	old, replaces := r.Named(name)
	switch all := r.List(); {
	case replaces && old.Name != name:
		return fmt.Errorf("the name %s differs from that of the machine %s only in its case: spell it the same to replace that machine, or choose another", name, old.Name)
	case replaces && old.State == Leaving:
		return fmt.Errorf("the machine %s is leaving the cluster: wait until it has left, or choose another name", name)
	case !replaces && len(all) >= membership.MaxSize:
		return fmt.Errorf("the cluster has %d machines, which is the limit: remove one with keelson member evict", len(all))
	}
	if other, taken := r.otherAt(name, at); taken {
		return fmt.Errorf("the machine %s has the address %s. To replace it, join under its name. To remove it, run keelson member evict %[1]s on a member",
			other.Name, at.ForMachines())
	}
	return nil
}

// otherAt returns the machine of another name that has an address.
func (r *Record) otherAt(name string, at Address) (_ Machine, found bool) {
	for _, m := range r.List() {
		if m.Name != name && strings.EqualFold(m.ForMachines(), at.ForMachines()) {
			return m, true
		}
	}
	return Machine{}, false
}

// Add enters a new machine, which needs its name, its address and its keys. It evicts a machine of the same name.
func (r *Record) Add(m Machine) error {
	id := m.ID()
	if _, known := r.Machines[id]; known {
		return errors.New("this machine's key is in the cluster's record already")
	}
	if err := cmp.Or(m.check(id), r.MayAdd(m.Name, m.Address)); err != nil {
		return err
	}
	m.Number, m.Moves, m.State = 1, 0, Active
	for _, other := range r.Machines {
		m.Number = max(m.Number, other.Number+1)
	}
	m.Place = m.Number
	if old, replaces := r.Named(m.Name); replaces {
		m.Place = old.Place
		r.voidInvitations()
	}
	r.Machines[id] = m
	r.settle()
	return nil
}

// Move records a machine's new address.
func (r *Record) Move(id string, to Address) error {
	m := r.Machines[id]
	if m.Address == to {
		return nil
	}
	if (m.PeerURL == "") != (to.PeerURL == "") && len(r.List()) > 1 {
		return fmt.Errorf("the server shares its store with other machines (%s), and would begin one of its own: undo the change of datastore or sync", Names(r.List()))
	}
	if err := to.Check(); err != nil {
		return err
	}
	if other, taken := r.otherAt(m.Name, to); taken {
		return fmt.Errorf("they give %s the address %s, which belongs to the machine %s. Put %s back into the advertised URLs. If %[3]s is gone "+
			"for good, and %[1]s is to have its address, first run keelson member evict %[3]s on a member", m.Name, to.ForMachines(), other.Name, m.ClientHost())
	}
	m.Address = to
	m.Moves++
	r.Machines[id] = m
	return nil
}

// Evict begins to remove a machine for good. The machine of a member is first Leaving, and stays trusted, because Raft may need its vote
// for its own removal.
func (r *Record) Evict(name string) error {
	m, listed := r.Named(name)
	switch {
	case !listed:
		return fmt.Errorf("the cluster has no machine %q. Its machines are: %s", name, Names(r.List()))
	case m.State == Active && len(r.Staying()) == 1:
		return fmt.Errorf("%s is the only machine of the cluster: let another one join first", m.Name)
	}
	r.beginEviction(m)
	return nil
}

func (r *Record) beginEviction(m Machine) {
	if m.PeerURL == "" {
		r.Advance(m.ID(), Evicted)
	} else {
		r.Advance(m.ID(), Leaving)
	}
}

// Advance raises the state of a recorded machine. Each step voids the invitations, because a leaving machine can still write to the log.
func (r *Record) Advance(id string, to State) {
	m := r.Machines[id]
	m.State = max(m.State, to)
	r.Machines[id] = m
	r.voidInvitations()
	r.settle()
}

// Names lists machines in a sentence.
func Names(machines []Machine) string {
	names := make([]string, len(machines))
	for i, m := range machines {
		names[i] = m.Name
	}
	return strings.Join(names, ", ")
}

// Vouchers let a machine hear others that its record lacks. It may have been off for years, or run on an old copy of its directory.
// The machine that enrolls a newcomer signs the newcomer's key, and those signatures lead back to a machine that the old record trusts.

// maxVouchers limits an introduction. A machine that has missed so many generations of machines must join again.
const maxVouchers = 100

// Voucher is a machine's signature under the key of a newcomer.
type Voucher struct {
	// By is the peer certificate of the machine that has signed.
	By        []byte `json:"by"`
	Signature []byte `json:"signature"`
}

func vouchedText(keyID string) []byte { return []byte("keelson machine " + keyID) }

// VouchedBy signs a newcomer's entry with the key of the machine that enrolls it.
func (m *Machine) VouchedBy(keyID string, key crypto.Signer) (err error) {
	sum := sha256.Sum256(vouchedText(m.ID()))
	m.Sponsor = keyID
	m.Signature, err = key.Sign(rand.Reader, sum[:], crypto.SHA256)
	return err
}

// Introduce returns the vouchers that lead from a machine back to the first one.
func (r *Record) Introduce(keyID string) (chain []Voucher) {
	for m := r.Machines[keyID]; m.Sponsor != "" && len(chain) < maxVouchers; m = r.Machines[m.Sponsor] {
		chain = append(chain, Voucher{By: r.Machines[m.Sponsor].Cert, Signature: m.Signature})
	}
	return chain
}

// Accepts reports whether the vouchers lead from a key to a trusted machine, without passing an evicted one.
func (r *Record) Accepts(keyID string, chain []Voucher) bool {
	for _, v := range chain[:min(len(chain), maxVouchers)] {
		if _, recorded := r.Machines[keyID]; recorded {
			break
		}
		by, err := x509.ParseCertificate(v.By)
		if err != nil || by.CheckSignature(x509.ECDSAWithSHA256, vouchedText(keyID), v.Signature) != nil {
			return false
		}
		keyID = KeyID(by)
	}
	return r.Trusts(keyID)
}
