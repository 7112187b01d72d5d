package catalog

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
)

var (
	// ErrBackupNewer is returned by Save for an entry that does not follow the backup.
	ErrBackupNewer = errors.New("the backup has changes of the store that the catalog lacks")
	// ErrForked is returned by Read if no head follows the others.
	ErrForked = errors.New("two hosts have saved different entries of the store at once")
	// ErrSealed is returned by Read if no identity opens the server's key.
	ErrSealed = errors.New("the key of the store's server certificate is encrypted")
)

// This file keeps the entries of a host's catalog in the place for backups, and reads them back.
//
// Each name of a store has a history of numbered records. The records with the highest number are its heads. There are several only if
// hosts have written at once. A listing is enough to compare a catalog with the backup:
//
//	catalog/v1/NAME/NUMBER.ID.TERMS.STAMP.SEAL    an entry, in JSON. SEAL names the recipients of the server's key, or is "none"
//	catalog/v1/NAME/NUMBER.ID.purged.purged.none  the store was purged
//
// The package must not know a store's data, sockets or flags. Its rules:
//
//   - No record is removed, or replaced by another entry. No clock counts.
//   - An entry is saved only if it follows each head: see History.LeadsTo. Only Overrule makes an exception.
//   - A server's key is saved encrypted, or not at all. The rest of an entry is not secret.
//
// A Backup is safe for concurrent use.

// maxRecord is more than the largest entry takes.
const maxRecord = 2 << 20

// Backup is the backup of a catalog.
type Backup struct {
	// Place is the host's whole place for backups.
	Place destination.Target
	// Recipients can read the servers' keys. Without any, the keys are left out.
	Recipients []age.Recipient
}

// backupContent is the JSON of a record. That of a purge is empty.
type backupContent struct {
	Entry     *Entry `json:"entry,omitempty"`
	SealedKey []byte `json:"sealed-server-key,omitempty"`
}

// List returns the history of each name.
func (b *Backup) List(ctx context.Context) (map[string]History, error) {
	return b.list(ctx, backupRoot)
}

// History returns the history of one name.
func (b *Backup) History(ctx context.Context, name string) (History, error) {
	all, err := b.list(ctx, backupFolder+name+"/")
	return all[name], err
}

func (b *Backup) list(ctx context.Context, prefix string) (map[string]History, error) {
	all, newer := map[string]History{}, false
	err := destination.ListObjects(ctx, b.Place, prefix, func(name string, _ int64) {
		if r, ok := parseRecord(name); ok {
			all[r.store] = append(all[r.store], r)
		}
		newer = newer || !strings.HasPrefix(name, backupFolder) && anyFormat.MatchString(name)
	})
	if err == nil && newer {
		err = archive.ErrNewer
	}
	if err != nil {
		return nil, fmt.Errorf("list the backup of the catalog: %w", err)
	}
	for _, h := range all {
		h.sort()
	}
	return all, nil
}

// Save makes an entry the head of its history, if it is not yet. e is nil if the catalog has no entry.
//
// The caller must read e from the catalog after it has listed h. Otherwise a record that another host has saved in between would look like
// another history.
func (b *Backup) Save(ctx context.Context, h History, e *Entry) error {
	if !h.LeadsTo(e) {
		return ErrBackupNewer
	}
	return b.Overrule(ctx, h, e)
}

// Overrule is like Save, for an operator who has given up the changes that the entry lacks.
func (b *Backup) Overrule(ctx context.Context, h History, e *Entry) (err error) {
	r, needed := h.next(e, b.seal())
	if !needed {
		return nil
	}
	var c backupContent
	if e.Exists() {
		c.Entry = portable(e)
	}
	if r.seal != unsealed {
		if c.SealedKey, err = b.encrypt(e.ServerKey); err != nil {
			return err
		}
	}
	data, err := json.MarshalIndent(c, "", "  ")
	if err != nil {
		return err
	}
	return b.Place.PutObject(ctx, r.String(), append(data, '\n'))
}

// portable returns the fields that mean something on another machine, and are not secret. The location only says that the store exists.
func portable(e *Entry) *Entry {
	return &Entry{
		Name: e.Name, ID: e.ID, Location: e.ID, State: e.Settled(), Created: e.Created, Past: e.Past, Quota: e.Quota,
		ClientCA: e.ClientCA, ClientNames: e.ClientNames, ServerNames: e.ServerNames, ServerCert: e.ServerCert,
	}
}

func (b *Backup) seal() string {
	if len(b.Recipients) == 0 {
		return unsealed
	}
	return fmt.Sprintf("%.4x", sha256.Sum256(fmt.Append(nil, b.Recipients)))
}

func (b *Backup) encrypt(key string) ([]byte, error) {
	var sealed bytes.Buffer
	w, err := age.Encrypt(&sealed, b.Recipients...)
	if err != nil {
		return nil, err
	}
	_, err = io.WriteString(w, key)
	err = errors.Join(err, w.Close())
	return sealed.Bytes(), err
}

// Read returns the entry of a store that is present. With ErrForked and ErrSealed it also returns the best entry that it has.
func (b *Backup) Read(ctx context.Context, h History, identities []age.Identity) (*Entry, error) {
	var heads []backupContent
	for _, r := range h.heads() {
		if r.stamp == purged {
			continue
		}
		c, err := b.read(ctx, r)
		if err != nil {
			return nil, err
		}
		heads = append(heads, c)
	}
	var forked, sealed error
	i := slices.IndexFunc(heads, func(c backupContent) bool { return h.LeadsTo(c.Entry) })
	if i < 0 {
		i, forked = 0, ErrForked
	}
	e := heads[i].Entry
	for _, c := range heads {
		if c.SealedKey == nil || c.Entry.ServerCert != e.ServerCert {
			continue
		}
		if r, err := age.Decrypt(bytes.NewReader(c.SealedKey), identities...); err == nil {
			if key, err := io.ReadAll(r); err == nil {
				e.ServerKey = string(key)
				return e, forked
			}
		}
		sealed = ErrSealed
	}
	return e, errors.Join(forked, sealed)
}

func (b *Backup) read(ctx context.Context, r backupRecord) (c backupContent, _ error) {
	data, err := b.Place.ReadObject(ctx, r.String(), 0, maxRecord)
	if err != nil {
		return c, err
	}
	if json.Unmarshal(data, &c) != nil || c.Entry == nil || c.Entry.Name != r.store || c.Entry.ID != r.id || c.Entry.Stamp() != r.stamp {
		return c, fmt.Errorf("%s%s is damaged. To continue with the entry before it, move that object away", b.Place, r)
	}
	c.Entry = portable(c.Entry)
	return c, nil
}

const (
	// backupRoot is no store's folder, because each ID has an underscore.
	backupRoot   = "catalog/"
	backupFolder = backupRoot + "v1/"

	purged, unsealed = "purged", "none"
)

var (
	recordName = regexp.MustCompile(`^` + backupFolder + `([a-z0-9-]+)/([0-9]{8})\.([a-z0-9_-]+)\.(\w+)\.(\w+)\.(\w+)$`)
	anyFormat  = regexp.MustCompile(`^` + backupRoot + `v[0-9]+/`)
)

// backupRecord is what the name of an object says.
type backupRecord struct {
	store                  string
	number                 int
	id, terms, stamp, seal string
}

func parseRecord(name string) (backupRecord, bool) {
	m := recordName.FindStringSubmatch(name)
	if m == nil || CheckName(m[1]) != nil {
		return backupRecord{}, false
	}
	number, err := strconv.Atoi(m[2])
	return backupRecord{m[1], number, m[3], m[4], m[5], m[6]}, err == nil
}

func (r backupRecord) String() string {
	return fmt.Sprintf("%s%s/%08d.%s.%s.%s.%s", backupFolder, r.store, r.number, r.id, r.terms, r.stamp, r.seal)
}

// History has the records of one name, the newest first. It may be empty.
type History []backupRecord

func (h History) sort() {
	slices.SortFunc(h, func(a, b backupRecord) int { return cmp.Compare(b.String(), a.String()) })
}

func (h History) heads() History {
	if i := slices.IndexFunc(h, func(r backupRecord) bool { return r.number != h[0].number }); i >= 0 {
		return h[:i]
	}
	return h
}

// Present returns the ID of the store that has the name now, or "" if there is none.
func (h History) Present() string {
	for _, r := range h.heads() {
		if r.stamp != purged {
			return r.id
		}
	}
	return ""
}

// Stores yields the ID of each store that has had the name, the oldest first, and whether a head still has that store.
func (h History) Stores(yield func(id string, present bool) bool) {
	seen := map[string]bool{}
	for _, r := range slices.Backward(h) {
		if seen[r.id] {
			continue
		}
		seen[r.id] = true
		if !yield(r.id, slices.ContainsFunc(h.heads(), func(head backupRecord) bool { return head.id == r.id && head.stamp != purged })) {
			return
		}
	}
}

// Purged reports whether a record says that the store with this ID was purged. A purge is not recorded if the next store with the name is
// saved first.
func (h History) Purged(id string) bool {
	return slices.ContainsFunc(h, func(r backupRecord) bool { return r.id == id && r.stamp == purged })
}

// Newest returns the name of the newest object. The history must not be empty.
func (h History) Newest() string { return h[0].String() }

// LeadsTo reports whether an entry follows all heads: it descends from each, or has the same terms. After a purge only a store with a new
// ID follows. So a host that starts empty, or from an old copy, cannot bury the newer entries in the backup. e may be nil.
func (h History) LeadsTo(e *Entry) bool {
	for _, head := range h.heads() {
		switch {
		case head.stamp == purged:
			fromBeforePurge := e.Exists() && slices.ContainsFunc(h, func(r backupRecord) bool { return r.id == e.ID && r.number < head.number })
			if fromBeforePurge {
				return false
			}
		case e.Exists() && e.Terms() == head.terms:
		case e == nil || !slices.Contains(e.Past, head.stamp):
			return false
		}
	}
	return true
}

// next returns the record that would make an entry the head. It returns false if the entry is the head already. e may be nil.
func (h History) next(e *Entry, seal string) (backupRecord, bool) {
	if !e.Exists() {
		if h.Present() == "" {
			return backupRecord{}, false
		}
		return backupRecord{h[0].store, h[0].number + 1, h.Present(), purged, purged, unsealed}, true
	}
	if e.ServerKey == "" {
		seal = unsealed
	}
	r := backupRecord{e.Name, 1, e.ID, e.Terms(), e.Stamp(), seal}
	if len(h) == 0 {
		return r, true
	}
	r.number = h[0].number
	if slices.ContainsFunc(h.heads(), func(head backupRecord) bool { return head.stamp != r.stamp }) {
		r.number++
		return r, true
	}
	return r, seal != unsealed && !slices.Contains(h, r) // the same entry, for other recipients
}
