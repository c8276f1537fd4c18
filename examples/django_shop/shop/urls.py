from django.urls import path

from orders import views

urlpatterns = [
    path("<slug:tenant>/orders/<int:number>/", views.show),
    path("<slug:tenant>/orders/<int:number>/place/", views.place),
    path("<slug:tenant>/orders/<int:number>/pay/", views.pay),
    path("<slug:tenant>/orders/<int:number>/notes/", views.add_note),
    path("<slug:tenant>/orders/<int:number>/version/", views.version),
]
