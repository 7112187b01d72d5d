package lessor

// acceptFormerNames copies the deprecated fields to their replacements, unless the replacements are set.
func (o *Options) acceptFormerNames() {
	if o.Leadership == nil {
		o.Leadership = o.Lead
	}
	if o.Stalled == nil {
		o.Stalled = o.Halted
	}
}
