package mvcc

// Beside is the former name of Metadata.
//
// Deprecated: use Metadata.
type Beside = Metadata

// Beside is the former name of Metadata.
//
// Deprecated: use Metadata.
func (ix *Index) Beside() *Metadata { return ix.Metadata() }

// Settle does nothing.
//
// Deprecated: A loaded index needs no last step.
func (b *Builder) Settle() {}
