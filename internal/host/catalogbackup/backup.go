package catalogbackup

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/host/catalog"
)

var (
	// ErrNewer is returned by Save for an entry that does not follow the backup.
	ErrNewer = errors.New("the backup has changes of the store that the catalog lacks")
	// ErrForked is returned by Read if no head follows the others.
	ErrForked = errors.New("two hosts have saved different entries of the store at once")
	// ErrSealed is returned by Read if no identity opens the server's key.
	ErrSealed = errors.New("the key of the store's server certificate is encrypted")
)

// maxRecord is more than the largest entry takes.
const maxRecord = 2 << 20

// Backup is the backup of a catalog.
type Backup struct {
	// Place is the host's whole place for backups.
	Place backup.Target
	// Recipients can read the servers' keys. Without any, the keys are left out.
	Recipients []age.Recipient
}

// content is the JSON of a record. That of a purge is empty.
type content struct {
	Entry     *catalog.Entry `json:"entry,omitempty"`
	SealedKey []byte         `json:"sealed-server-key,omitempty"`
}

// List returns the history of each name.
func (b *Backup) List(ctx context.Context) (map[string]History, error) { return b.list(ctx, root) }

// History returns the history of one name.
func (b *Backup) History(ctx context.Context, name string) (History, error) {
	all, err := b.list(ctx, folder+name+"/")
	return all[name], err
}

func (b *Backup) list(ctx context.Context, prefix string) (map[string]History, error) {
	all, newer := map[string]History{}, false
	err := backup.ListObjects(ctx, b.Place, prefix, func(name string, _ int64) {
		if r, ok := parseRecord(name); ok {
			all[r.store] = append(all[r.store], r)
		}
		newer = newer || !strings.HasPrefix(name, folder) && anyFormat.MatchString(name)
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
func (b *Backup) Save(ctx context.Context, h History, e *catalog.Entry) error {
	if !h.LeadsTo(e) {
		return ErrNewer
	}
	return b.Overrule(ctx, h, e)
}

// Overrule is like Save, for an operator who has given up the changes that the entry lacks.
func (b *Backup) Overrule(ctx context.Context, h History, e *catalog.Entry) (err error) {
	r, needed := h.next(e, b.seal())
	if !needed {
		return nil
	}
	var c content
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
func portable(e *catalog.Entry) *catalog.Entry {
	return &catalog.Entry{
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
func (b *Backup) Read(ctx context.Context, h History, identities []age.Identity) (*catalog.Entry, error) {
	var heads []content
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
	i := slices.IndexFunc(heads, func(c content) bool { return h.LeadsTo(c.Entry) })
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

func (b *Backup) read(ctx context.Context, r record) (c content, _ error) {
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
