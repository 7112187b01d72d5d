package config

// Indistinct is the former name of HasDefaultClusterID.
//
// Deprecated: use HasDefaultClusterID.
func (o *Options) Indistinct() bool { return o.HasDefaultClusterID() }
