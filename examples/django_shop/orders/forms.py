from django import forms


class AmountForm(forms.Form):
    amount = forms.IntegerField(min_value=1, max_value=1_000_000)
    key = forms.UUIDField(required=False)  # the same key in each retry of a request


class PaymentForm(AmountForm):
    seen = forms.IntegerField(min_value=0)  # the last version that the client has seen


class NoteForm(forms.Form):
    text = forms.CharField()


class ShowForm(forms.Form):
    position = forms.IntegerField(min_value=0, required=False)
