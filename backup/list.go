package backup

import "context"

// ListIn implements Target.List for a bucket. It finds the marks and the lineages that lie beside the backups.
func ListIn(ctx context.Context, t Target) ([]Backup, error) {
	found, err := namesIn(ctx, t)
	return found.backups(), err
}

// namesIn lists the backups of a target, and the files beside them.
func namesIn(ctx context.Context, t Target) (listing, error) {
	if own, ok := t.(interface {
		listNames(context.Context) (listing, error)
	}); ok {
		return own.listNames(ctx)
	}
	found := listing{}
	if err := t.ScanObjects(ctx, namePrefix, found.collect); err != nil {
		return nil, err
	}
	return found, nil
}

// ListObjects calls fn for each object whose name begins with prefix, in the order of the names. After an error it has not called fn.
func ListObjects(ctx context.Context, t Target, prefix string, fn func(name string, size int64)) error {
	found := listing{}
	err := t.ScanObjects(ctx, prefix, found.collect)
	if err == nil {
		found.each(fn)
	}
	return err
}
