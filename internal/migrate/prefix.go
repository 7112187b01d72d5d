package migrate

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kube"
)

// With Options.Prefix the source is replaced by a file that has only:
//
//   - the live keys of the prefix, with their revisions and versions;
//   - the leases of those keys;
//   - the source's revision, at which the file is compacted.
//
// Nothing else of the source gets into that file, so no target can receive another customer's data.

// checkPrefixes refuses prefixes that would take a neighbour's keys, or join two parts of a path.
func (o *Options) checkPrefixes() error {
	last, _ := utf8.DecodeLastRuneInString(o.Prefix)
	newLast, _ := utf8.DecodeLastRuneInString(o.NewPrefix)
	switch {
	case o.Prefix == "" && o.NewPrefix != "":
		return errors.New("--new-prefix needs --prefix")
	case unicode.IsLetter(last) || unicode.IsDigit(last):
		return fmt.Errorf("--prefix %q would also take the keys of %q: end it with its separator, as in %q", o.Prefix, o.Prefix+"2", o.Prefix+"/")
	case o.NewPrefix != "" && newLast != last:
		return fmt.Errorf("--new-prefix %q must end with %q, as --prefix does", o.NewPrefix, last)
	}
	return nil
}

// openFrom returns the source, or its part under Options.Prefix.
func (m *migration) openFrom(ctx context.Context) (*etcdfile.File, error) {
	if m.Prefix == "" {
		return m.openSource(ctx, m.From)
	}
	spool, err := os.OpenFile(m.temp(), os.O_CREATE|os.O_EXCL|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	defer spool.Close()
	p := &part{migration: m, spool: spool, leases: map[int64]etcdfile.Lease{}}
	read := p.fromFile
	if m.From.Kind == Endpoint {
		read = p.fromServer
	}
	if err := read(ctx); err != nil {
		return nil, err
	}
	if len(p.keys) == 0 {
		return nil, fmt.Errorf("no key begins with %q: check --prefix", m.Prefix)
	}
	path := m.temp()
	if err := etcdfile.WriteFile(path, p.write); err != nil {
		return nil, err
	}
	m.notes = append(m.notes, fmt.Sprintf("only the keys under %q are copied, and no users, roles, alarms or quotas", m.Prefix))
	if p.renames() {
		m.notes = append(m.notes, fmt.Sprintf("the keys begin with %q in the target: change the clients too, such as --etcd-prefix of kube-apiserver", m.NewPrefix))
	}
	return etcdfile.Open(path, etcdfile.Options{})
}

// part collects the keys of one prefix. They arrive in any order, and wait in a file until they are sorted by revision.
type part struct {
	*migration
	spool    *os.File
	size     int64
	keys     []spooled
	leases   map[int64]etcdfile.Lease // a TTL of 0 means that the lease is not known
	revision int64
}

type spooled struct{ revision, offset, size int64 }

func (p *part) renames() bool { return p.NewPrefix != "" && p.NewPrefix != p.Prefix }

// add takes a live key, if it has the prefix.
func (p *part) add(kv *mvccpb.KeyValue) error {
	rest, ours := bytes.CutPrefix(kv.Key, []byte(p.Prefix))
	if !ours {
		return nil
	}
	if p.renames() {
		if provider := boundToKey(kv.Value); provider != "" {
			return fmt.Errorf("%q is encrypted by Kubernetes' provider %q, which binds a value to its key: under another prefix nobody could decrypt it. "+
				"Leave out --new-prefix, or first rewrite these objects with the provider secretbox, aescbc or identity", kv.Key, provider)
		}
		kv.Key = append([]byte(p.NewPrefix), rest...)
	}
	data, err := proto.Marshal(kv)
	if err != nil {
		return err
	}
	if kv.Lease != 0 {
		p.leases[kv.Lease] = etcdfile.Lease{ID: kv.Lease}
	}
	p.keys = append(p.keys, spooled{kv.ModRevision, p.size, int64(len(data))})
	if p.size += int64(len(data)); p.limit > 0 && p.size > p.limit {
		return fmt.Errorf(`the keys have more than the %d bytes of the store's quota: run "keelson store set %s --quota SIZE"`, p.limit, p.To.Where)
	}
	_, err = p.spool.Write(data)
	return err
}

// boundToKey returns the provider of Kubernetes' encryption at rest, unless it is known not to authenticate the key with the value.
func boundToKey(value []byte) string {
	name, _, _ := strings.Cut(kube.Encryption(value), ":")
	if name != "aescbc" && name != "secretbox" {
		return name[:min(len(name), 20)]
	}
	return ""
}

// fromServer needs only the right to read the prefix.
func (p *part) fromServer(ctx context.Context) (err error) {
	conn, err := p.Client.dial(ctx, p.From.Where)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, conn.Close()) }()
	r := &pb.RangeRequest{Key: []byte(p.Prefix), RangeEnd: prefixEnd(p.Prefix), Limit: pageKeys, Serializable: p.LostQuorum}
	for more := true; more; r.Revision = p.revision {
		resp, err := pb.NewKVClient(conn).Range(ctx, r)
		switch {
		case errors.Is(rpctypes.Error(err), rpctypes.ErrCompacted):
			return errors.New("the source was compacted while it was read: run the command again")
		case status.Code(err) == codes.PermissionDenied:
			return fmt.Errorf("%s: the user must have permission to read all of %q", status.Convert(err).Message(), p.Prefix)
		case err != nil:
			return errors.New(status.Convert(err).Message())
		case resp.GetHeader().GetClusterId() == 0:
			return errors.New("this is a kine server: " + kineAdvice)
		case resp.More && len(resp.Kvs) == 0:
			return errors.New("the server announces more keys, but sends none")
		}
		more, p.revision = resp.More, cmp.Or(p.revision, resp.Header.Revision)
		for _, kv := range resp.Kvs {
			r.Key = append(slices.Clip(kv.Key), 0)
			if err := p.add(kv); err != nil {
				return err
			}
		}
		p.Progress("reading", int64(len(p.keys)), 0)
	}
	for id := range p.leases {
		resp, err := pb.NewLeaseClient(conn).LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: id})
		if err != nil {
			return fmt.Errorf("read lease %x: %s", id, status.Convert(err).Message())
		}
		p.leases[id] = etcdfile.Lease{ID: id, TTL: resp.GrantedTTL, Remaining: min(max(resp.TTL, 1), resp.GrantedTTL)}
		if resp.GrantedTTL <= 0 { // it has ended since its keys were read, so they must end soon
			p.leases[id] = etcdfile.Lease{ID: id, TTL: 1}
		}
	}
	return nil
}

// prefixEnd returns the end of a prefix's range.
func prefixEnd(prefix string) []byte {
	return []byte(cmp.Or(kube.PrefixEnd(prefix), "\x00"))
}

func (p *part) fromFile(ctx context.Context) (err error) {
	f, err := p.openSource(ctx, p.From)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if err := p.eachLive(ctx, f, func(_ *etcdfile.Row, kv *mvccpb.KeyValue) error { return p.add(kv) }); err != nil {
		return err
	}
	p.revision = f.Meta().Revision
	for _, l := range f.Meta().Leases {
		if _, used := p.leases[l.ID]; used {
			p.leases[l.ID] = l
		}
	}
	return nil
}

func (p *part) write(w *etcdfile.Writer) (*etcdfile.Meta, error) {
	slices.SortStableFunc(p.keys, func(a, b spooled) int { return cmp.Compare(a.revision, b.revision) })
	var row etcdfile.Row
	for _, key := range p.keys {
		if row.Sub++; row.Main != key.revision {
			row.Revision = etcdfile.Revision{Main: key.revision}
		}
		row.KeyValue = slices.Grow(row.KeyValue[:0], int(key.size))[:key.size]
		if _, err := p.spool.ReadAt(row.KeyValue, key.offset); err != nil {
			return nil, err
		}
		if err := w.Add(row); err != nil {
			return nil, err
		}
	}
	maps.DeleteFunc(p.leases, func(_ int64, l etcdfile.Lease) bool { return l.TTL == 0 })
	meta := &etcdfile.Meta{Revision: p.revision, Compact: p.revision}
	meta.Leases = slices.SortedFunc(maps.Values(p.leases), func(a, b etcdfile.Lease) int { return cmp.Compare(uint64(a.ID), uint64(b.ID)) })
	return meta.Complete(), nil
}
