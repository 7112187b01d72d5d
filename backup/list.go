package backup

import "context"

// ObjectLister is a target that can list its objects, as [Dir] and [S3] can.
type ObjectLister interface {
	// ListObjects calls fn for each object whose name begins with prefix.
	ListObjects(ctx context.Context, prefix string, fn func(name string, size int64)) error
}

// ListIn implements Target.List for a bucket. It finds the marks and the lineages that lie beside the backups.
func ListIn(ctx context.Context, t ObjectLister) ([]Backup, error) {
	found, err := namesIn(ctx, t)
	return found.backups(), err
}

// namesIn lists the backups of a target, and the files beside them.
func namesIn(ctx context.Context, t ObjectLister) (listing, error) {
	if own, ok := t.(interface {
		listNames(context.Context) (listing, error)
	}); ok {
		return own.listNames(ctx)
	}
	found := listing{}
	if err := t.ListObjects(ctx, namePrefix, func(name string, size int64) { found[name] = size }); err != nil {
		return nil, err
	}
	return found, nil
}
