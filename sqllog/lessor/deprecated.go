package lessor

// acceptFormerNames fills each unset option from the deprecated field that the option replaces.
func (o *Options) acceptFormerNames() {
	if o.Leadership == nil {
		o.Leadership = o.Lead
	}
	if o.Stalled == nil {
		o.Stalled = o.Halted
	}
}
