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
	if err := t.ListObjects(ctx, namePrefix, func(name string, size int64) { found[name] = size }); err != nil {
		return nil, err
	}
	return found, nil
}
