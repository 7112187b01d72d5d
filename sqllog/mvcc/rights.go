package mvcc

import (
	"cmp"
	"slices"
	"sync"

	"go.etcd.io/etcd/api/v3/authpb"
)

// rights holds the key ranges that a user may read and write, merged from all of the user's roles.
type rights struct{ read, write ranges }

// ranges is a sorted list of key ranges that neither overlap nor touch.
type ranges []Range

// rightsCache keeps the rights of users, by name, as long as no user or role changes.
type rightsCache struct{ byUser sync.Map }

// rightsOf returns the rights of a user of this index.
func (ix *Index) rightsOf(u *User) *rights {
	if known, ok := ix.rights.byUser.Load(string(u.Name)); ok {
		return known.(*rights)
	}
	r := new(rights)
	for _, name := range u.Roles {
		role := ix.Role(name)
		if role == nil {
			continue // a user can have the role root even if that role was never created
		}
		for _, p := range role.KeyPermission {
			keys := NewRange(p.Key, p.RangeEnd)
			if p.PermType == authpb.Permission_READ || p.PermType == authpb.Permission_READWRITE {
				r.read = append(r.read, keys)
			}
			if p.PermType == authpb.Permission_WRITE || p.PermType == authpb.Permission_READWRITE {
				r.write = append(r.write, keys)
			}
		}
	}
	r.read, r.write = merged(r.read), merged(r.write)
	ix.rights.byUser.Store(string(u.Name), r)
	return r
}

// merged sorts ranges and joins those that overlap or touch.
func merged(rs ranges) ranges {
	slices.SortFunc(rs, func(a, b Range) int { return cmp.Compare(a.Start, b.Start) })
	out := rs[:0]
	for _, r := range rs {
		if n := len(out); n > 0 && (out[n-1].End == "" || r.Start <= out[n-1].End) {
			if out[n-1].End != "" && (r.End == "" || r.End > out[n-1].End) {
				out[n-1].End = r.End
			}
			continue
		}
		out = append(out, r)
	}
	return slices.Clip(out)
}

// cover reports whether rs contains all keys of a range. If the range's end is below its start, only the start key is checked.
func (rs ranges) cover(keys Range) bool {
	i, found := slices.BinarySearchFunc(rs, keys.Start, func(r Range, start string) int { return cmp.Compare(r.Start, start) })
	if !found {
		i-- // the last range that starts before keys.Start
	}
	if i < 0 || !rs[i].Contains(keys.Start) {
		return false
	}
	end := rs[i].End
	return end == "" || keys.End != "" && keys.End <= end
}

// coverLease reports whether all keys of a lease are in rs.
func (rs ranges) coverLease(l *Lease) bool {
	total := l.keys.total()
	covered := 0
	for _, r := range rs {
		if covered == total {
			break
		}
		end := total
		if r.End != "" {
			end = l.keys.rank(r.End)
		}
		covered += end - l.keys.rank(r.Start)
	}
	return covered == total
}
